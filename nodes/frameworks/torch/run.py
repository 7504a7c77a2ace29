"""`prepare` and `TorchRun`, which turn a PyTorch training loop into a worker of a run."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any, Literal, cast

import torch

from nodes.frameworks.description import ROW_SLICES, Description
from nodes.frameworks.step_counts import count_changes, skipped_steps
from nodes.frameworks.torch.buffers import Buffers, is_normalization
from nodes.frameworks.torch.hooks import check_hooks
from nodes.frameworks.torch.loading import BatchLoader, seed_globally
from nodes.frameworks.torch.local import InnerOptimizer, LocalParameters, check_inner_optimizer
from nodes.frameworks.torch.model import ModelTensors
from nodes.frameworks.torch.optimizer import ShardSchedule, parameter_groups
from nodes.frameworks.torch.parameters import TorchParameters
from nodes.frameworks.torch.schedule import Schedule
from nodes.frameworks.torch.sparse_tables import SparseTables
from nodes.frameworks.torch.surroundings import Surroundings
from nodes.frameworks.torch.switches import Positions, Switches
from nodes.frameworks.worker.loop import ScriptRun
from nodes.frameworks.worker.repetition import check_same_loss, duplicate
from nodes.frameworks.worker.sampling import Batch, Sampler
from paramserver.base import Floats
from paramserver.config import Optimizer
from paramserver.errors import UserError
from paramserver.training import MicrobatchInfo, StepResult

EARLY_CHECKSUMS, CHECKSUM_PERIOD = (10, 100), 1000
"""The microbatches for which a worker hashes the model's tensors, to detect changes by the loop.

Hashing is slow, so it happens only for a worker's microbatches number 0, 10, 100, 1000, 2000 and so on.
"""
STATELESS = (
    "the global random generators instead of your own, one DataLoader, and the model's buffers for "
    "tensors that carry over"
)


def prepare(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: torch.utils.data.DataLoader[Any],
    scheduler: torch.optim.lr_scheduler.LRScheduler | None = None,
    *,
    scheduler_interval: Literal["step", "epoch"] = "step",
    clip_norm: float | None = None,
    clip_value: float | None = None,
    microbatches: int | None = None,
    validation_loader: torch.utils.data.DataLoader[Any] | None = None,
    validation_step: Callable[[Any], Any] | None = None,
    early_stopping: Mapping[str, Any] | None = None,
    row_slices: int = ROW_SLICES,
) -> TorchRun:
    """Turn a PyTorch training loop into a worker of an elastic run; start it with `paramserver run`.

    Args:
        model: The module with all trained parameters, on any device.
        optimizer: SGD, Adam, AdamW, Adagrad or RMSprop of ``torch.optim``. The shards run it. In
            the mode "diloco" it may be any ``torch.optim.Optimizer``, and each worker runs it.
        loader: A ``DataLoader`` of a map-style dataset. Its ``batch_size`` is the number of examples in
            a whole step, over all workers. In DiLoCo, it is the number in one worker's local step.
        scheduler: The optimizer's learning-rate scheduler. It follows the global step.
        scheduler_interval: Whether the scheduler advances after each "step" or each "epoch".
        clip_norm: Clips each step's gradient to this L2 norm, like ``clip_grad_norm_``.
        clip_value: Clips each element of the gradient to this magnitude, like ``clip_grad_value_``. It
            is applied before ``clip_norm``.
        microbatches: The number of parts in which a step is computed; by default one per worker. A
            fixed number makes the result bit-identical for any number of workers. In DiLoCo, a
            worker accumulates the gradients of that many parts; by default one.
        validation_loader: The data that is evaluated after each epoch.
        validation_step: A function that takes a validation batch and returns its mean loss. It may
            instead return a dict with "loss", other mean metrics, and optionally their "weight". It is
            called with the model in evaluation mode.
        early_stopping: Arguments of `paramserver.config.spec.run.EarlyStoppingSpec`, such as
            ``{"patience": 3}``.
        row_slices: The number of slices of a model with `Embedding` modules, and so the largest
            number of shards that can share its rows. Each slice adds a little time to a step.

    Returns:
        The run. The objects are inspected when `TorchRun.batches` is called.

    Raises:
        UserError: The arguments contradict each other.

    Example:
        ```python
        run = paramserver.torch.prepare(model, optimizer, loader, clip_norm=1.0)
        for x, y in run.batches(epochs=10):
            optimizer.zero_grad()
            run.backward(cross_entropy(model(x), y))
            optimizer.step()
        torch.save(model.state_dict(), "model.pt")
        ```
    """
    if scheduler_interval not in ("step", "epoch"):
        raise UserError(f'scheduler_interval must be "step" or "epoch", not {scheduler_interval!r}')
    if (validation_loader is None) != (validation_step is None):
        raise UserError("pass both validation_loader and validation_step, or neither")
    return TorchRun(
        model,
        optimizer,
        scheduler,
        (loader, validation_loader),
        validation_step,
        per_epoch=scheduler_interval == "epoch",
        clipping={"clip_norm": clip_norm, "clip_value": clip_value},
        options={
            "microbatches": microbatches,
            "early_stopping": early_stopping or {},
            "row_slices": row_slices,
        },
    )


class TorchRun(ScriptRun[Any]):
    """The object through which a PyTorch script takes part in its run. Create it with `prepare`.

    The loop's body computes one microbatch. It still calls ``optimizer.step()`` and
    ``scheduler.step()``, but these calls change nothing, because the shards take one step when they
    have all microbatches. In DiLoCo, the run itself calls the script's optimizer after a step's last
    microbatch.
    """

    def __init__(
        self,
        model: Any,
        optimizer: Any,
        scheduler: Any,
        loaders: tuple[Any, Any],
        validation_step: Any,
        *,
        per_epoch: bool,
        clipping: Mapping[str, float | None],
        options: Mapping[str, Any],
    ) -> None:
        super().__init__()
        self._model, self._optimizer, self._scheduler = model, optimizer, scheduler
        self._sources, self._validation_step = loaders, validation_step
        self._per_epoch, self._clipping, self._options = per_epoch, clipping, options
        self._loaders: list[BatchLoader] = []
        # Each object whose `step` was replaced, with the instance attribute `step` that it had, if any.
        self._replaced: list[tuple[Any, Any]] = []
        self._weights: Floats | None = None
        self._out: Floats | None = None
        self._optimizer_steps = self._scheduler_steps = self._computed = 0
        self._last_step = -1
        self._positions: Positions = []  # of the switches, in the last `backward`
        # The last pair (flags left by the previous iteration, flags in `backward`) that `_compute` has
        # found to be harmless. That pair need not be checked again.
        self._harmless: tuple[Positions, Positions] | None = None

    def backward(self, loss: torch.Tensor, *, weight: Any = None) -> None:
        """Compute the current microbatch's gradient; call it instead of ``loss.backward()``.

        Args:
            loss: The mean loss over the microbatch, as a scalar tensor.
            weight: The number by which the summed loss was divided to get the mean, such as the number
                of tokens that are not padding. It defaults to the number of examples. The step's
                gradient is the mean of the microbatches' gradients with these weights. With 0, the
                microbatch is ignored.

        Raises:
            UserError: It is called outside the loop or twice, or the loss is not a scalar tensor.
        """
        weight = self._record_loss("run.backward()", loss, weight)
        self._weight = None  # the script may catch an error, such as running out of memory
        if weight and not getattr(loss, "requires_grad", False):
            raise UserError("run.backward(): the loss does not depend on any trainable parameter")
        with self._rows.collecting():
            scaled = None if not weight else loss if self._local else loss * weight
            self._parameters.backward(scaled, self._out)
        self._weight, self._positions = weight, self._switches.read()

    # The script's own calls of step()

    def _step_optimizer(self, closure: object = None) -> None:
        if closure is not None:
            raise UserError(
                "optimizer.step(closure) is not supported: call run.backward(loss) first"
            )
        if self._weight is None:
            raise UserError("call run.backward(loss) before optimizer.step()")
        if not self._optimizer_steps:
            self._parameters.check_gradients()
        self._optimizer_steps += 1
        self._parameters.clear_gradients()

    def _step_scheduler(self, *arguments: object) -> None:
        if arguments:
            raise UserError("scheduler.step() with an argument is not supported")
        if not (self._optimizer_steps or self._per_epoch or self._weight == 0):
            raise UserError("call scheduler.step() after optimizer.step(), as PyTorch requires")
        self._scheduler_steps += 1

    def _replace_step(self, target: Any, function: Callable[..., None]) -> None:
        self._replaced.append((target, vars(target).get("step")))
        target.step = _Step(function)

    def _check_calls(self) -> None:
        if self._weight is None:
            raise UserError(
                "the loop must call run.backward(loss) for every batch; to skip one, pass weight=0"
            )
        if not self._weight:  # a skipped batch, as with `continue`
            self._parameters.clear_gradients()
            return
        if self._optimizer_steps != 1:
            raise UserError(
                "the loop must call optimizer.step() once per batch. To accumulate gradients, give "
                "the DataLoader the whole step's batch_size, and pass microbatches= to prepare()"
            )
        if self._scheduler is not None and not self._per_epoch and self._scheduler_steps != 1:
            raise UserError(
                "the loop must call scheduler.step() once per batch; for a schedule in epochs, pass "
                'scheduler_interval="epoch" to prepare()'
            )

    # ScriptRun

    def _describe(self, epochs: int, max_steps: int | None) -> Description:
        seed = torch.initial_seed() % (1 << 63)  # first: loading examples sets other seeds
        training, validation = self._sources
        self._loaders.append(BatchLoader(training, "the loader", training=True))
        if validation is not None:
            self._loaders.append(BatchLoader(validation, "validation_loader", training=False))
        data = self._loaders[0].info
        interval = data.steps if self._per_epoch else 1
        optimizer, settings = self._describe_optimizer(max(interval, 1))
        self._tensors = tensors = ModelTensors(self._model, self._optimizer)
        self._rows = SparseTables(self._model, self._optimizer, tensors.names, self._pull_rows)
        if self._rows.specs and not any(parameter.numel() for parameter in tensors.parameters):
            self._check_no_dense_options()
        description = Description(
            framework="torch",
            tensors=tuple(tensors.infos),
            optimizer=optimizer,
            rows=self._rows.specs,
            counts_steps=optimizer is not None and optimizer.name in ("adam", "adamw"),
            data=data,
            validation=self._loaders[1].info if validation is not None else None,
            epochs=epochs,
            max_steps=max_steps,
            uses_batch_statistics=any(map(is_normalization, self._model.modules())),
            seed=seed,
            **self._options,
        )
        settings |= self._schedule.settings(min(epochs * data.steps, max_steps or 1 << 62))
        sizes = [tensors.groups.count(index) for index in sorted(set(tensors.groups))]
        settings["the number of parameters per group"] = str(sizes)[:500]
        self._description = description.model_copy(
            update={"settings": settings | self._rows.settings}
        )
        for parameter, name in tensors.names.items():
            check_hooks(parameter, name)
        self._surroundings = Surroundings(self._model, tensors.names)
        self._switches = Switches(self._model, tensors.parameters)
        aliased = self._surroundings.aliased
        kind = LocalParameters if self._local else TorchParameters
        self._parameters = kind(tensors.parameters, description.parameters, aliased)
        if self._local:
            self._inner = InnerOptimizer(self._optimizer, tensors.parameters, **self._clipping)
        self._buffers = Buffers(tensors.buffers, description.buffers)
        self._stops = [slot.stop for slot in description.parameters]
        self._accelerator = any(p.device.type != "cpu" for p in tensors.parameters)
        self._replace_step(self._optimizer, self._step_optimizer)
        if self._scheduler is not None:
            self._replace_step(self._scheduler, self._step_scheduler)
        return self._description

    def _describe_optimizer(self, interval: int) -> tuple[Optimizer | None, dict[str, str]]:
        """Create the learning-rate schedule, and describe the script's optimizer for the driver.

        Returns the `Optimizer` that the shards apply and an empty dictionary. In DiLoCo, the script's
        own optimizer takes the steps, so the result is None and the settings on which all workers must
        agree.
        """
        if not self._local:
            schedule = ShardSchedule(self._optimizer, self._scheduler, interval)
            self._schedule: Schedule = schedule
            return schedule.table_optimizer(self._clipping), {}
        check_inner_optimizer(self._optimizer)
        Optimizer.model_validate(self._clipping)
        self._schedule = Schedule(self._optimizer, self._scheduler, interval)
        settings = {name: str(limit) for name, limit in self._clipping.items()}
        return None, settings | {"the optimizer": type(self._optimizer).__name__[:500]}

    def _check_no_dense_options(self) -> None:
        if self._scheduler is not None or any(x is not None for x in self._clipping.values()):
            raise UserError(
                "a scheduler and clipping do not apply to rows, and the model has nothing else to "
                "train: remove them, and give the modules' SparseOptimizer a schedule"
            )

    def _device(self) -> tuple[str, str]:
        device = self._tensors.parameters[0].device
        name = f"{torch.backends.cpu.get_cpu_capability()} CPU, {torch.get_num_threads()} threads"
        if device.type != "cpu":
            module = getattr(torch, device.type, None)
            name = getattr(module, "get_device_name", str)(device)
        label = f"PyTorch {torch.__version__} on {name}".replace(" 1 threads", " 1 thread")
        return label, label

    def _read_weights(self, out: Floats) -> None:
        self._parameters.read(out)
        self._buffers.read(out)

    def _use_weights(self, weights: Floats) -> None:
        if self._weights is None:
            self._rows.attach()
        self._weights = weights
        self._parameters.use(weights)

    def _release_buffers(self) -> None:
        self._parameters.release()

    def _train(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo, out: Floats
    ) -> Generator[Any, None, StepResult]:
        weights, parameters = self._weights, self._parameters
        assert weights is not None
        self._schedule.seek(info.step)
        values, examples = cast(ShardSchedule, self._schedule).values(), batch.stop - batch.start
        self._rows.begin_batch()
        if examples:
            yield from self._compute(sampler, batch, info, out)
        else:
            parameters.backward(None, out)
            parameters.clear_gradients()
        self._buffers.write_changes(out, examples, info)
        steps = [info.step + 1] * len(self._stops)
        if self._description.counts_steps:
            counts, last = self._description.step_counts, info.microbatch == info.microbatches - 1
            # The shards subtract the pushes, divided by the step's number of examples.
            out[counts] = (
                count_changes(weights[counts], parameters.used, last=last) * -info.examples
            )
            steps = (info.step + 1 - skipped_steps(weights[counts])).clip(1).tolist()
        groups = tuple(parameter_groups(values, self._tensors.groups, self._stops, steps))
        unused, rows = parameters.unused_ranges(), self._rows.gradients()
        return StepResult(examples, {}, unused=unused, groups=groups, rows=rows)

    def _accumulate(self, sampler: Sampler, batch: Batch, info: MicrobatchInfo) -> Iterator[Any]:
        self._schedule.seek(info.step)
        self._buffers.save()
        yield from self._compute(sampler, batch, info, None)
        self._inner.add(cast(LocalParameters, self._parameters).gradients, self._weight or 0.0)

    def _step(self) -> float | None:
        self._inner.step()
        self._tensors.accept_changes()
        self._schedule.accept_changes()
        return self._schedule.learning_rate

    def _download(self, weights: Floats, span: slice) -> None:
        cast(LocalParameters, self._parameters).download(weights, span)
        if self._buffers.overlaps(span):
            self._buffers.read(weights)

    def _upload(self, weights: Floats, span: slice) -> None:
        self._parameters.use(weights, span)
        if self._buffers.overlaps(span):
            self._buffers.load(weights)

    def _compute(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo, out: Floats | None
    ) -> Iterator[Any]:
        """Yield a microbatch to the loop's body, and check that earlier iterations do not affect it.

        The check yields the microbatch a second time, in two cases. A worker's first microbatch is
        repeated, and must give the same loss. A later microbatch is repeated if the previous iteration
        left a ``training`` or ``requires_grad`` flag changed, and must compute with the same flags
        whether or not they were reset.
        """
        loader, switches = self._loaders[0], self._switches
        loaded = loader.load(sampler, batch, sampler.predict(info))
        spare = None if self._computed else duplicate(loaded)
        thorough = self._computed in EARLY_CHECKSUMS or self._computed % CHECKSUM_PERIOD == 0
        checksums = self._tensors.checksums() if thorough else None
        left, is_later = switches.move(switches.initial), info.step >= self._last_step
        yield from self._iterate(loaded, batch, out, checksums)
        if thorough:
            self._surroundings.check_unchanged()
        fresh, loss, weight = self._positions, self._means["loss"], self._weight
        if spare is not None:
            switches.move(switches.initial)
            yield from self._iterate(spare, batch, out)
            if weight and self._weight:
                again = self._means["loss"]
                check_same_loss(loss, again, accelerator=self._accelerator, advice=STATELESS)
        elif is_later and left not in (switches.initial, fresh) and (left, fresh) != self._harmless:
            switches.move(left)
            yield from self._iterate(loader.load(sampler, batch, sampler.predict(info)), batch, out)
            switches.check_same(fresh, self._positions)
            self._harmless = left, fresh
        self._computed, self._last_step = self._computed + 1, info.step

    def _iterate(
        self, loaded: Any, batch: Batch, out: Floats | None, checksums: list[object] | None = None
    ) -> Iterator[Any]:
        """Yield a loaded batch to the loop's body once, and check what the body did."""
        if self._local:
            self._buffers.restore()
        else:
            assert self._weights is not None
            self._buffers.load(self._weights)
        self._out, self._optimizer_steps, self._scheduler_steps = out, 0, 0
        self._weight, self._means = None, {}
        self._rows.begin_iteration()
        seed_globally(batch.compute_seed, accelerator=self._accelerator)
        yield loaded
        self._out = None
        self._check_calls()
        self._schedule.check_unchanged()
        self._tensors.check_unchanged(checksums)

    def _validate(self, sampler: Sampler, batches: list[Batch]) -> Iterator[Any]:
        assert self._weights is not None
        modes = [(module, module.training) for module in self._model.modules()]
        self._model.eval()
        try:
            for index, batch in enumerate(batches):
                loaded = self._loaders[1].load(sampler, batch, iter(batches[index + 1 :]))
                self._buffers.load(self._weights)
                self._rows.begin_batch()
                seed_globally(batch.compute_seed, accelerator=self._accelerator)
                with torch.no_grad():
                    returned = self._validation_step(loaded)
                yield returned
        finally:
            for module, training in modes:
                module.training = training

    def _finish(self, weights: Floats | None) -> None:
        self._weights = self._out = None
        for target, own in self._replaced:
            del target.step
            if own is not None:
                target.step = own
        for loader in self._loaders:
            loader.close()
        self._parameters.detach(weights)
        self._rows.detach(self._final_rows() if weights is not None else {})
        if weights is not None:
            self._buffers.load(weights)
            seed_globally(self._description.seed, accelerator=self._accelerator)
            self._surroundings.check_unchanged()
            if (shards := self._description.optimizer) is not None and shards.name != "sgd":
                self._optimizer.register_state_dict_pre_hook(_warn_about_missing_state)


def _warn_about_missing_state(optimizer: object) -> None:
    # Not an error: that would fail a finished run before its script has saved the model.
    warnings.warn(
        "optimizer.state_dict() lacks the state from training, such as momentum, which is in the "
        "run's checkpoint: continue training with `paramserver run --resume`",
        stacklevel=5,  # past state_dict() and its two wrappers
    )


class _Step:
    """Replaces the method ``step`` of an optimizer or a scheduler during the loop."""

    _wrapped_by_lr_sched = True  # without this, the scheduler warns that `step` was replaced

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = function

    def __call__(self, *arguments: object, **keywords: object) -> None:
        self._function(*arguments, *keywords.values())
