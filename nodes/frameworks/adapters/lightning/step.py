"""Computes batches in microbatches, and gives Lightning the results that one process would have had.

A step of the run may consist of several batches that Lightning accumulates. When Lightning asks for the
first one's result, the workers compute the later ones *ahead*, and exchange one gradient for all. Each
batch's loss, logged values and other effects are held back until Lightning comes to that batch.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from nodes.frameworks.adapters.lightning import internals, logs
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.adapters.tallies import Tallies, helpers_of
from nodes.frameworks.data import Part
from nodes.frameworks.loop import AdapterOptions, Batch
from paramserver.errors import UserError

log = logging.getLogger(__name__)

TrainingStep = Callable[[Any, int], Any]
"""Calls ``training_step`` with a microbatch, whose batch follows Lightning's current one by so many."""
_MISSING = object()


class _Result(NamedTuple):
    """All effects of a microbatch other than its gradient.

    Attributes:
        batch: The index of its batch in the step.
        examples: The number of its examples.
        loss: Its loss, or None if ``training_step`` has returned None.
        weight: The number by which its summed loss was divided, or 0 without a loss.
        extra: The rest of its output, if a hook uses that.
        logged: The result of `StepLogs.take_back`.
        changes: The result of `Tallies.take_back`.
        should_stop: The value of ``trainer.should_stop`` after it.
    """

    batch: int
    examples: int
    loss: float | None
    weight: float
    extra: Any
    logged: Any
    changes: Any
    should_stop: bool


def adapter_options(*, hooks_use_batch: bool, steps_per_update: int) -> AdapterOptions:
    """Return the options of a run whose steps `LightningSteps` computes."""
    split_cause = "padding without a mask, or examples that are not in the first dimension"
    if hooks_use_batch:
        split_cause = (
            "a batch whose rows are not its examples: if no hook needs it, pass "
            "Strategy(hooks_use_batch=False)"
        )
    return AdapterOptions(
        falls_back_to_whole_batches=True,
        saves_after_last_step=True,
        steps_per_update=steps_per_update,
        accumulation="accumulate_grad_batches={}",
        assumption='a mean over the terms that "loss_weight" counts',
        declaration=(
            'for a mean over tokens or selected targets, return {"loss": loss, "loss_weight": their '
            'number} from training_step, and for a sum, pass Strategy(reduction="sum")'
        ),
        split_causes=(split_cause,),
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
        self._loops = internals.Loops(trainer)
        self._run = run
        self._reduction = reduction
        self.hooks_use_batch = hooks_use_batch
        self._held: dict[int, list[_Result]] = {}  # by batch, until Lightning comes to it

    @property
    def is_ahead(self) -> bool:
        """True if the next batch has already been computed."""
        return bool(self._held)

    def batches(self, step: Batch, *, ends_epoch: bool) -> Iterator[tuple[Any, bool]]:
        """Yield what Lightning's hooks get for each batch of a step, and True with the epoch's last."""
        self._step = step
        self._last = len(step.sizes) - 1 if ends_epoch else None
        self._held = {}
        for number, size in enumerate(step.sizes):
            self._number = number
            whole = Part(0, size, self._run.step_seed)
            # An empty tensor still tells self.log() the size of the batch.
            batch = step.load(whole) if self.hooks_use_batch else torch.empty(size, 0)
            yield batch, number == self._last

    def compute(self, batch: Any, training_step: TrainingStep) -> Any:
        """Return the output that one process would have had for the current batch.

        Lightning clears the gradients between ``training_step`` and its backward pass. So the gradient
        is set aside here, and the backward pass of the first returned loss adds it to ``.grad``.
        """
        if self._number not in self._held:
            step = self._run.split(batch) if self.hooks_use_batch else self._step
            self._compute_ahead(step, training_step)
        results = self._held.pop(self._number)
        value = self._loss_of(results)
        self._logs.apply([one.logged for one in results], value)
        self._tallies.apply(change for one in results for change in one.changes)
        self._trainer.should_stop |= any(one.should_stop for one in results)
        extras = [(one.examples, one.extra) for one in results if one.loss is not None]
        if not extras:
            return None
        loss = torch.tensor(
            value, dtype=torch.float32, device=self._module.device, requires_grad=True
        )
        loss.register_hook(
            lambda factor: _add_gradients(self._gradients, float(factor) * self._factor)
        )
        return {**_merge(*zip(*extras, strict=True)), "loss": loss}

    def _loss_of(self, results: Sequence[_Result]) -> float:
        """Return a batch's loss, given the results of its microbatches."""
        terms = [(one.loss or 0.0, one.weight) for one in results if one.weight]
        if self._reduction == "sum" or not terms:
            return sum(loss for loss, _ in terms)
        return float(logs.weighted_mean(*zip(*terms, strict=True)))

    def _progress_at(self, number: int) -> contextlib.AbstractContextManager[None]:
        """Return a context in which Lightning seems to be at the step's batch ``number``."""
        return self._loops.ahead(number - self._number, is_last=number == self._last)

    def _batches_ahead(self) -> range:
        """Return the step's batches from the current one until the optimizer or a validation runs."""
        for number in range(self._number, len(self._step.sizes)):
            with self._progress_at(number):
                if not self._loops.only_accumulates():
                    break
        return range(self._number, number + 1)

    def _compute_ahead(self, step: Batch, training_step: TrainingStep) -> None:
        """Compute the `_batches_ahead` with the other workers, and keep their results and gradient."""
        run = self._run
        trainer = self._trainer
        numbers = self._batches_ahead()
        helpers = helpers_of(self._module)
        for index, config in enumerate(trainer.lr_scheduler_configs):
            helpers[f"lr_schedulers()[{index}]"] = config.scheduler
        earlier_scale = self._loss_scale()
        earlier = _swap_gradients(dict.fromkeys(run.parameters))
        should_stop = trainer.should_stop
        averages = len(numbers) > 1 and self._reduction == "mean"
        accepts = partial(self._accepts, numbers if averages else range(0))
        self._logs = logs.StepLogs(self._module)
        with (
            contextlib.closing(self._logs),
            contextlib.closing(step.microbatches("training_step", accepts=accepts)) as microbatches,
        ):
            self._tallies = Tallies({type(self._module).__name__: self._module} | helpers, ())
            for loaded in microbatches:
                is_probe = run.microbatch.is_probe
                number = self._number if is_probe else run.microbatch.batch
                if number in numbers:
                    with self._progress_at(number):
                        output = self._call(loaded, number, training_step)
                    result = self._backward(output, number, averages=averages and not is_probe)
                    run.output(tuple(result))  # the run discards that of a probe
                    trainer.should_stop = should_stop
        self._gradients = _swap_gradients(dict.fromkeys(earlier))
        scale = self._loss_scale()  # which the run may have changed; see `LossScaling`
        _add_gradients(earlier, scale / earlier_scale)
        self._held = _by_batch(step.outputs, numbers)
        # The run has averaged the batches that have a loss, whereas Lightning adds them up.
        counted = sum(any(one.weight for one in own) for own in self._held.values())
        self._factor = (counted if averages else 1) / scale

    def _accepts(self, numbers: range, outputs: Sequence[Any]) -> bool:
        """Return True if each microbatch of the batches ``numbers`` has had the right share.

        Its right share is its weight over that of its batch. But that total is known only after the
        gradients have been added up, so `_backward` uses the share of the examples. If the two differ,
        the step is computed again with whole batches, whose share is always 1.
        """
        for results in _by_batch(outputs, numbers).values():
            densities = [one.weight / one.examples for one in results if one.examples]
            if not all(math.isclose(one, densities[0], rel_tol=1e-6) for one in densities):
                self._run.keep_batches_whole()
                log.warning(
                    'the examples differ in their "loss_weight", so accumulated batches stay whole, '
                    f"and at most {len(self._step.sizes)} workers compute: to split the batches, and "
                    "exchange a gradient for each, pass Strategy(sync_each_batch=True)"
                )
                return False
        return True

    def _loss_scale(self) -> float:
        return float(self._scaler.get_scale()) if self._scaler else 1.0

    def _call(self, microbatch: Any, number: int, training_step: TrainingStep) -> Any:
        """Return the output of ``training_step`` for a microbatch of the step's batch ``number``."""
        strategy = self._trainer.strategy
        before = dict(vars(self._module))
        if not self.hooks_use_batch:
            microbatch = strategy.batch_to_device(
                strategy.precision_plugin.convert_input(microbatch)
            )
        output = training_step(microbatch, number - self._number)
        for name, value in vars(self._module).items():
            old = before.get(name, _MISSING)
            is_equal = type(value) is type(old) and type(old) in (int, float, str) and value == old
            if not (value is old or is_equal or isinstance(value, list)):
                raise UserError(
                    f"training_step sets self.{name}, but each worker computes only some of the "
                    "examples: append to a list instead, or set it in a hook such as on_train_batch_end"
                )
        return output

    def _backward(self, output: Any, number: int, *, averages: bool) -> _Result:
        """Compute a microbatch's gradient, and take back its other effects.

        If the step ``averages`` several batches, those count alike, whatever their sizes and weights.
        """
        microbatch = self._run.microbatch
        extra = dict(output) if isinstance(output, Mapping) else {"loss": output}
        declared = extra.get("loss_weight")
        terms = microbatch.examples if declared is None else declared
        if (loss := extra.pop("loss")) is not None:
            weight = declared
            if averages:  # the weights add up to the examples, so that float16 keeps its range
                weight = microbatch.fraction * self._step.size / len(self._step.sizes) * (terms > 0)
            scaled = self._scaler.scale(loss) if self._scaler else loss
            self._run.backward(scaled, weight=weight, reduction=self._reduction)
        return _Result(
            batch=number,
            examples=microbatch.examples,
            loss=None if loss is None else loss.item(),
            weight=0.0 if loss is None else float(torch.as_tensor(terms).item()),
            extra=extra if self.hooks_use_batch else {},
            logged=self._logs.take_back(loss, microbatch.examples),
            changes=self._tallies.take_back(),
            should_stop=bool(self._trainer.should_stop),
        )


def _by_batch(outputs: Sequence[Any], numbers: range) -> dict[int, list[_Result]]:
    """Return the results of each of the batches ``numbers``, given the outputs of a step."""
    results: dict[int, list[_Result]] = {number: [] for number in numbers}
    for result in (_Result(*output) for output in outputs if output is not None):
        results.get(result.batch, []).append(result)
    return results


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
