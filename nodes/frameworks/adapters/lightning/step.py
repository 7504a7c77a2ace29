"""Computes a batch in microbatches, and gives Lightning the result that one process would have had."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import torch

from nodes.frameworks.adapters.lightning import logs
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.adapters.tallies import Tallies
from nodes.frameworks.data import Part
from nodes.frameworks.loop import AdapterOptions, Batch
from nodes.frameworks.state.trees import is_user_defined
from paramserver.errors import UserError

_MISSING = object()


def adapter_options(*, hooks_use_batch: bool) -> AdapterOptions:
    """Return the options of a run whose steps `LightningSteps` computes."""
    split_remedy = "mask any padding, and keep the examples in the first dimension"
    if hooks_use_batch:
        split_remedy = (
            "if a batch's rows are not its examples and no hook needs it, pass "
            "Strategy(hooks_use_batch=False)"
        )
    return AdapterOptions(
        falls_back_to_whole_batches=True,
        saves_after_last_step=True,
        assumption='a mean over the terms that "loss_weight" counts',
        declaration=(
            'for a mean over tokens or selected targets, return {"loss": loss, "loss_weight": their '
            'number} from training_step, and for a sum, pass Strategy(reduction="sum")'
        ),
        split_remedy=split_remedy,
        metrics_remedy="pass values to self.log(), or return them from training_step",
        repeat_remedy="use the global random generators, and update state in on_train_batch_end",
    )


class LightningSteps:
    """Computes each training batch of a ``Trainer.fit`` in microbatches, with the other workers.

    Args:
        trainer: The trainer.
        run: Its run.
        reduction: See `TorchRun.backward`.
        hooks_use_batch: If True, every worker loads the whole batch for the hooks, and the microbatches
            are rows of what those have made of it. Otherwise a worker loads only its microbatches.
    """

    def __init__(
        self, trainer: Any, run: AdapterRun, reduction: str, *, hooks_use_batch: bool
    ) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._scaler = trainer.scaler
        self._run = run
        self._reduction = reduction
        self.hooks_use_batch = hooks_use_batch

    def begin(self, batch: Batch) -> Any:
        """Begin a step, and return the batch that Lightning passes to its hooks."""
        self._batch = batch
        if self.hooks_use_batch:
            return batch.load(Part(0, batch.size, 0))
        return torch.empty(batch.size, 0)  # which still tells self.log() the size of the batch

    def compute(self, batch: Any, training_step: Callable[[Any], Any]) -> Any:
        """Compute a batch in microbatches, and return the output that one process would have had.

        Lightning clears the gradients between ``training_step`` and its backward pass. So the batch's
        gradient is set aside here, and the backward pass of the returned loss adds it to ``.grad``.
        """
        run = self._run
        step = run.split(batch) if self.hooks_use_batch else self._batch
        helpers = {k: v for k, v in vars(self._module).items() if _is_plain_object(v)}
        for index, config in enumerate(self._trainer.lr_scheduler_configs):
            helpers[f"lr_schedulers()[{index}]"] = config.scheduler
        earlier_scale = self._loss_scale()
        earlier = _swap_gradients(dict.fromkeys(run.parameters))
        trainer = self._trainer
        should_stop = self._trainer.should_stop
        with (
            contextlib.closing(logs.StepLogs(self._module)) as held,
            contextlib.closing(step.microbatches("training_step")) as microbatches,
        ):
            tallies = Tallies({type(self._module).__name__: self._module} | helpers, ())
            for microbatch in microbatches:
                examples = run.microbatch.examples
                loss, extra = self._compute(microbatch, training_step)
                extra = (examples, extra) if loss is not None else None
                # The output has all effects of the microbatch, and the run discards that of a probe.
                logged = held.take_back(loss, examples)
                run.output((logged, tallies.take_back(), trainer.should_stop, extra))
                trainer.should_stop = should_stop
        gradients = _swap_gradients(dict.fromkeys(earlier))
        scale = self._loss_scale()  # which the run may have changed; see `LossScaling`
        _add_gradients(earlier, scale / earlier_scale)
        logged, changes, stops, extras = zip(*step.outputs, strict=True)
        held.apply(logged, step.metrics["loss"])
        tallies.apply(change for own in changes for change in own)
        self._trainer.should_stop = any(stops)
        if not any(extras):
            return None
        loss = step.loss.to(torch.float32).to(self._module.device).requires_grad_()
        loss.register_hook(lambda factor: _add_gradients(gradients, float(factor) / scale))
        return {**_merge(*zip(*filter(None, extras), strict=True)), "loss": loss}

    def _loss_scale(self) -> float:
        return float(self._scaler.get_scale()) if self._scaler else 1.0

    def _compute(self, microbatch: Any, training_step: Callable[[Any], Any]) -> tuple[Any, Any]:
        """Return a microbatch's loss, and the rest of its output if a hook uses that."""
        strategy = self._trainer.strategy
        before = dict(vars(self._module))
        if not self.hooks_use_batch:
            microbatch = strategy.batch_to_device(
                strategy.precision_plugin.convert_input(microbatch)
            )
        output = training_step(microbatch)
        for name, value in vars(self._module).items():
            old = before.get(name, _MISSING)
            is_equal = type(value) is type(old) and type(old) in (int, float, str) and value == old
            if not (value is old or is_equal or isinstance(value, list)):
                raise UserError(
                    f"training_step sets self.{name}, but each worker computes only some of the "
                    "examples: append to a list instead, or set it in a hook such as on_train_batch_end"
                )
        extra = dict(output) if isinstance(output, Mapping) else {"loss": output}
        if (loss := extra.pop("loss")) is not None:
            scaled = self._scaler.scale(loss) if self._scaler else loss
            self._run.backward(scaled, weight=extra.get("loss_weight"), reduction=self._reduction)
        return loss, extra if self.hooks_use_batch else {}


def _is_plain_object(value: Any) -> bool:
    """Return True for an object of the user's such as a meter, but not for a dataset."""
    is_data = hasattr(value, "__getitem__") or hasattr(value, "__iter__")
    return is_user_defined(type(value)) and hasattr(value, "__dict__") and not is_data


def _swap_gradients(gradients: dict[Any, Any]) -> dict[Any, Any]:
    old = {parameter: parameter.grad for parameter in gradients}
    for parameter, grad in gradients.items():
        parameter.grad = grad
    return old


def _add_gradients(gradients: dict[Any, Any], factor: float) -> None:
    while gradients:
        parameter, grad = gradients.popitem()
        if grad is not None:
            grad = grad if factor == 1 else grad.mul_(factor)
            parameter.grad = grad if parameter.grad is None else parameter.grad.add_(grad)


def _merge(examples: tuple[int, ...], outputs: tuple[Any, ...]) -> Any:
    """Return a batch's output from its microbatches': rows are concatenated, and scalars averaged."""
    first = outputs[0]
    if isinstance(first, Mapping):
        return {key: _merge(examples, tuple(one[key] for one in outputs)) for key in first}
    if isinstance(first, torch.Tensor) and first.dim():
        return torch.cat(outputs)
    if isinstance(first, torch.Tensor | float | int):
        return logs.weighted_mean(outputs, examples)
    return [item for one in outputs for item in one] if isinstance(first, list) else first
