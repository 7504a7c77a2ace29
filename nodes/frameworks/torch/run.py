"""`prepare` and `TorchRun`, which connect a PyTorch script to the other workers of its run."""

from __future__ import annotations

import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from nodes.frameworks.description import ROW_SLICES
from nodes.frameworks.loop import (
    AdapterOptions,
    Run,
    check_sizes,
)
from nodes.frameworks.loop.local_steps import LocalSgd
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.torch.backend import TorchBackend
from nodes.frameworks.torch.learning_rates import restore_rates
from nodes.frameworks.worker.torchrun import refuse_ranks
from paramserver.errors import UserError


def prepare(
    *objects: Any,
    microbatches: int | None = None,
    max_microbatch_size: int | None = None,
    row_slices: int = ROW_SLICES,
) -> TorchRun:
    """Connect a script to its run. Start the script with ``paramserver run``, or alone with ``python``.

    A script may call this function again for a further phase or fold, but not inside a loop of the run.

    Args:
        *objects: The models and optimizers, and everything else with a ``state_dict`` that changes in
            training, such as schedulers, a GradScaler and moving averages. The gradients of all their
            parameters are summed over the workers. Single tensors, lists, dicts and random generators
            work too, and so do plain objects, of which the attributes that change are saved. Models
            and optimizers are also found in containers and in attributes.
        microbatches: The number of parts in which a step is computed; by default the run chooses it. A
            fixed number makes the result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time. Workers may pass
            different limits, and the result is then not bit-identical.
        row_slices: The most shards that share the rows of an `Embedding`.

    Returns:
        The run.

    Raises:
        UserError: An object cannot be trained or saved; the message lists all such problems. Or the
            process is one of several ranks, as under ``torchrun``.

    Example:
        ```python
        run = paramserver.torch.prepare(model, optimizer, scheduler)
        for epoch in run.epochs(10):
            for batch in run.steps(loader):
                optimizer.zero_grad()
                for x, y in batch:
                    run.backward(cross_entropy(model(x), y))
                optimizer.step()
            scheduler.step()
        ```
    """
    check_sizes(microbatches, max_microbatch_size)
    return TorchRun(
        TorchBackend(objects, microbatches, row_slices), AdapterOptions(), max_microbatch_size
    )


class TorchRun(Run):
    """The object through which a PyTorch script takes part in its run. Create it with `prepare`."""

    def __init__(
        self, backend: TorchBackend, options: AdapterOptions, max_microbatch_size: int | None
    ) -> None:
        if dist.is_available() and dist.is_initialized():
            refuse_ranks(dist.get_world_size(), "torch.distributed")
        super().__init__(
            backend, options, seed=torch.initial_seed(), max_microbatch_size=max_microbatch_size
        )
        self._backend = backend
        _contexts.add(self._context)
        if isinstance(self._kind, LocalSgd):
            _local_runs[self._kind] = backend
            torch.nn.Module.train = _set_mode

    def backward(
        self, loss: torch.Tensor, *, weight: Any = None, reduction: str = "mean", **options: Any
    ) -> None:
        """Compute a microbatch's gradient; call it instead of ``loss.backward()``.

        A microbatch may have several losses. With a GradScaler, pass ``scaler.scale(loss)``.

        Args:
            loss: The microbatch's loss, as a scalar tensor.
            weight: The number by which the summed loss was divided to get the mean, such as the number
                of tokens that are not padding. The step's gradient is the mean of the microbatches'
                gradients with these weights. The default is the number of examples.
            reduction: "mean", or "sum" if the loss is a sum over the examples.
            **options: Arguments of ``torch.Tensor.backward``, such as ``retain_graph``.

        Raises:
            UserError: It is called outside the loop over a batch, or an argument is invalid.
        """
        self._backend.backward(self._context, loss, weight, reduction, options)


_contexts = weakref.WeakSet[StepContext]()
"""The context of each `TorchRun` that the script still holds."""


_local_runs = weakref.WeakKeyDictionary[LocalSgd, TorchBackend]()
"""The runs that take local steps."""
_train = torch.nn.Module.train


def _set_mode(self: Any, mode: bool = True) -> Any:
    """Stand in for ``Module.train``, which ``eval`` calls, and for which PyTorch has no hook."""
    if mode is False and self.training and not torch.compiler.is_compiling():
        for local_steps, backend in _local_runs.items():
            if backend.is_trained(self):
                local_steps.warn_of_own_model(f"{type(self).__name__}.eval()")
    return _train(self, mode)


def _before_step(optimizer: Any, is_compiled: bool) -> None:
    """Refuse a step of any optimizer that would apply one worker's gradients, or scale its rate."""
    for context in _contexts:
        backend = context.backend
        assert isinstance(backend, TorchBackend)
        if context.microbatch is not None:
            raise UserError(
                "call optimizer.step() after the loop over the batch, which has added up the "
                "gradients; with a trainer, leave that call to the trainer"
            )
        if not context.in_step or backend.step_scaler.is_trying:
            continue
        if context.passes:
            backend.check_optimizer(optimizer)
        if backend.drift_control is not None:
            # Before any pass, the gradient is yet to come from the step's closure.
            options = {"is_compiled": is_compiled, "has_gradient": context.passes > 0}
            backend.step_scaler.scale(optimizer, backend.drift_control, **options)


_uncompiled = torch.compiler.disable(_before_step)
register_optimizer_step_pre_hook(lambda one, *_: _uncompiled(one, torch.compiler.is_compiling()))
register_optimizer_step_post_hook(torch.compiler.disable(restore_rates))
