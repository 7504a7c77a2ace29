"""Computes one step of a ``Trainer`` in microbatches, with the trainer's own ``training_step``.

The trainer adds up the losses of a step's batches. Depending on the model and the subclass, a loss is a
mean over its batch, or a sum that is divided by the whole step's ``num_items_in_batch``. One rule
suits both. A microbatch has a *share* of its batch's weight, and both its loss and that divisor are
multiplied by the share. That weights a mean, and leaves the quotient as it is. A whole batch has the
share 1, so it is computed exactly as in one process.

The weight is the script's ``loss_weight``, or else the number of labels, or else that of the examples.
The run's split check verifies it.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.adapters.tallies import Tallies
from nodes.frameworks.adapters.transformers import internals
from nodes.frameworks.loop import AdapterOptions, Batch
from paramserver.errors import UserError

OPTIONS = AdapterOptions(
    falls_back_to_whole_batches=True,
    saves_after_last_step=True,
    accumulation="gradient_accumulation_steps={}",
    assumption="a mean over the examples or the labels, or over what loss_weight= counts",
    declaration="give prepare() a loss_weight= that returns its divisor, as class weights need",
    split_causes=(
        "a loss that needs whole batches: to use several workers, raise gradient_accumulation_steps",
    ),
    metrics_remedy="pass values to self.log(), or append them to a list of the trainer",
    repeat_remedy="use the global random generators, and update state in a callback",
)
"""The options of a run whose steps `TrainerSteps` computes."""
IGNORED_LABEL = -100
LossWeight = Callable[[Any], Any]
"""Maps a collated batch to the number by which its summed loss is divided."""


def tallies_of(trainer: Any, **others: Any) -> Tallies:
    """Begin to track the lists and counters of a trainer, of its state, and of any ``others``."""
    owners = {type(trainer).__name__: trainer, "state": trainer.state}
    return Tallies(others | owners, internals.COUNTERS)


class TrainerSteps:
    """Computes each step of a ``Trainer.train`` call in microbatches, with the other workers.

    Args:
        trainer: The trainer.
        original: Has the trainer's own ``training_step`` and ``get_batch_samples``.
        run: The run.
        loss_weight: See `prepare`.

    Attributes:
        logs: In a microbatch or a shared batch of an evaluation, what the trainer has logged in it,
            and otherwise None.
    """

    def __init__(
        self, trainer: Any, original: Any, run: AdapterRun, loss_weight: LossWeight | None
    ) -> None:
        self._trainer = trainer
        self._original = original
        self._run = run
        self._loss_weight = loss_weight
        self._after_backward = contextlib.ExitStack()
        self.logs: list[Any] | None = None

    def compute(self, model: Any, batch: Batch, batches: int) -> Any:
        """Compute a step's first ``batches`` batches with the other workers, and return its loss."""
        trainer = self._trainer
        trainer.current_gradient_accumulation_steps = batches
        # The trainer's training_step begins with these calls, and they may move the weights, as with a
        # schedule-free optimizer. That must happen in every worker, and not within a microbatch.
        model.train()
        trainer.optimizer.train()
        tallies = tallies_of(trainer)
        microbatches = batch.microbatches("Trainer.training_step", count=self._count)
        with contextlib.closing(microbatches):
            for loaded in microbatches:
                logs = self._compute_microbatch(model, loaded, batch, batches)
                self._run.output((tallies.take_back(), logs))  # the run discards that of a probe
        for changes, logs in batch.outputs:
            tallies.apply(changes, batch.size / batch.own_size)
            internals.update_token_metric(trainer)
            for entry in logs:
                trainer.log(entry)
        loss = batch.loss * trainer.accelerator.gradient_accumulation_steps  # see `_backward`
        return loss.to(trainer.args.device, torch.float32)

    def _sample(self, loaded: Any) -> tuple[Any, Any, float | None]:
        """Return a microbatch's inputs, its ``num_items_in_batch`` and its weight, if it has those."""
        # The batch is copied, because the trainer may pop its labels.
        (inputs,), items = self._original.get_batch_samples(
            iter([copy.copy(loaded)]), 1, self._trainer.args.device
        )
        labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
        weight = items
        if self._loss_weight is not None:
            weight = self._loss_weight(inputs)
        elif items is None and isinstance(labels, torch.Tensor):
            weight = internals.predicted_labels(self._trainer, labels).ne(IGNORED_LABEL).sum()
        return inputs, items, None if weight is None else float(weight)

    def _count(self, loaded: Any) -> tuple[float, float]:
        _, items, weight = self._sample(loaded)
        return float(items or 0), weight or 0.0

    def _compute_microbatch(self, model: Any, loaded: Any, batch: Batch, batches: int) -> list[Any]:
        """Call the trainer's ``training_step``, and return what it has logged."""
        trainer = self._trainer
        microbatch = self._run.microbatch
        if microbatch.batch >= batches:
            return []
        inputs, items, weight = self._sample(loaded)
        if microbatch.is_probe:  # the step is not counted yet, and only proportions matter
            share = microbatch.examples if weight is None else weight
            step_items = 1.0
        else:
            _, batch_weight = batch.counts[microbatch.batch]
            share = microbatch.fraction
            # In a local step, only this worker's examples are known to have no weight.
            has_weight = batch_weight > 0 or batch.own_size < batch.size
            if weight is not None and has_weight and microbatch.fraction < 1:
                share = weight and weight / batch_weight
            terms = weight if microbatch.fraction < 1 else items
            microbatch.terms = None if terms is None else float(terms)
            step_items = sum(count for count, _ in batch.counts[:batches])
        if items is not None:
            items = items * 0 + step_items * share  # a tensor stays one, on its device
        trainer.accelerator.backward = partial(self._backward, share)
        self.logs = []
        logs = self.logs
        try:
            with self._after_backward:
                self._original.training_step(model, inputs, items)
        finally:
            self.logs = None
            del trainer.accelerator.backward
        trainer.current_flos += float(trainer.floating_point_ops(loaded))
        internals.count_input_tokens(trainer, loaded)
        return logs

    def _backward(self, share: float, loss: Any, **options: Any) -> None:
        """Stand in for ``accelerator.backward``."""
        run = self._run
        accelerator = self._trainer.accelerator
        self._after_backward.close()
        loss = loss / accelerator.gradient_accumulation_steps  # which is not 1 in transformers 5.3
        if accelerator.scaler is not None:
            loss = accelerator.scaler.scale(loss)
        # A mean over no labels is NaN, which only the weight 0 keeps out of the step.
        if run.microbatch.is_probe or not share:
            run.backward(loss, weight=share, **options)
        else:
            run.backward(loss * share, reduction="sum", **options)
        self._after_backward.enter_context(_GradientGuard(type(self._trainer).__name__))


class _GradientGuard(TorchFunctionMode):
    """A context in which any access to a parameter's ``.grad`` raises `UserError`.

    Within a ``training_step``, the workers' gradients have not been added up yet.
    """

    def __init__(self, trainer_name: str) -> None:
        super().__init__()
        self._trainer_name = trainer_name

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if (
            not torch.compiler.is_compiling()
            and getattr(func, "__self__", None) is torch.Tensor.grad
            and isinstance(args[0], torch.nn.Parameter)
        ):
            raise UserError(
                f"{self._trainer_name} has a training_step that uses .grad, but the gradients are not "
                "added up there yet: do that in a callback's on_pre_optimizer_step"
            )
        return func(*args, **(kwargs or {}))
