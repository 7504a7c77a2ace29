"""The part of a script's training loop that does not depend on the framework."""

from __future__ import annotations

import math
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from typing import IO, Any, Generic, TypeVar

import numpy as np
from pydantic import TypeAdapter, ValidationError

from nodes.frameworks.description import Description
from nodes.frameworks.step_counts import set_skipped_steps
from nodes.frameworks.worker.compute import Request, ScriptBackend
from nodes.frameworks.worker.process import exit_if_spare, join_run, uses_diloco
from nodes.frameworks.worker.sampling import Batch, Sampler
from paramserver.base import Floats, Span, aligned
from paramserver.checkpoint import MappedRows
from paramserver.config import MAX_EPOCHS, MAX_METRICS, MAX_RATE, Ids, Sums
from paramserver.errors import NotReady, UserError
from paramserver.training import MicrobatchInfo, StepResult
from paramserver_kernels.engine.magnitude import is_finite

T = TypeVar("T")

_SUMS: TypeAdapter[Mapping[str, float]] = TypeAdapter(Sums)


class ScriptRun(ABC, Generic[T]):
    """The object through which a script takes part in its run. Subclasses adapt it to a framework.

    Attributes:
        step: The global step of the current microbatch, from 0. A step may come several times, and
            after a failure an earlier one may come again. In DiLoCo it numbers the minibatches of all
            workers, so one worker sees only some steps.
        epoch: The epoch of the current microbatch, from 0.
        microbatch: The index of the current microbatch within its step, from 0.
    """

    def __init__(self) -> None:
        self.step = self.epoch = self.microbatch = 0
        self._local = uses_diloco()
        self._started = False
        self._examples = 0  # of the current microbatch; 0 outside the loop's body
        self._weight: float | None = None
        self._means: dict[str, float] = {}
        self._names: dict[str, frozenset[str]] = {}
        self._backend: ScriptBackend

    def batches(self, epochs: int | None = None, *, max_steps: int | None = None) -> Iterator[T]:
        """Join the run, and iterate over the microbatches that it assigns to this worker.

        One loop covers all epochs. When training is done, the loop ends in exactly one worker,
        which then has the final weights. The other workers exit.

        Args:
            epochs: The number of passes over the dataset.
            max_steps: The number of optimizer steps after which to stop, even within an epoch. In
                DiLoCo, the local steps of all workers together.

        Raises:
            UserError: The script does something that a run cannot reproduce, or does not match the
                other workers. The message says what.
        """
        if self._started:
            raise UserError(
                "run.batches() covers all epochs and can be called only once: remove the loop over "
                "epochs, and pass epochs="
            )
        if epochs is None and max_steps is None:
            raise UserError("run.batches() needs epochs= or max_steps=")
        self._started = True
        try:
            description = self._describe(MAX_EPOCHS if epochs is None else epochs, max_steps)
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            where = "".join(f"{part}: " for part in first["loc"])
            raise UserError(where + first["msg"].removeprefix("Value error, ")) from None
        if description.max_steps is not None:
            needed = -(-description.max_steps // description.data.steps)
            description = description.model_copy(update={"epochs": min(description.epochs, needed)})
        return self._loop(description)

    def log(self, **metrics: Any) -> None:
        """Report metrics of the current microbatch, such as ``run.log(accuracy=0.9)``.

        They appear wherever the loss does, averaged over all workers with the loss's weights.

        Args:
            **metrics: Up to 15 means over the microbatch, as numbers or scalar tensors. Every
                microbatch must report the same names.

        Raises:
            UserError: It is called outside the loop, or a value is not a scalar.
        """
        self._require_microbatch("run.log()")
        if "loss" in metrics:
            raise UserError("run.log(): the loss is reported already; choose another name")
        self._means |= {name: _scalar(name, value) for name, value in metrics.items()}

    # For the subclasses

    def _require_microbatch(self, what: str) -> None:
        if not self._examples:
            raise UserError(f"{what} must be called inside `for batch in run.batches(…)`")

    def _record_loss(self, what: str, loss: Any, weight: Any) -> float:
        """Record a microbatch's mean loss, and return the microbatch's weight.

        ``weight`` defaults to the number of examples. ``what`` names the script's call in error
        messages.
        """
        self._require_microbatch(what)
        if self._weight is not None:
            raise UserError(f"{what} was called twice for one microbatch: add the losses instead")
        self._weight = _weight(weight, self._examples)
        self._means["loss"] = _scalar("the loss", loss)
        return self._weight

    def _pull_rows(self, table: str, ids: Ids) -> Floats:
        """Return the rows of distinct ids, while a microbatch is trained or evaluated."""
        assert self._backend.rows is not None
        return self._backend.rows.read(table, ids)

    def _final_rows(self) -> Mapping[str, MappedRows]:
        """Return the sparse tables that belong to the final weights."""
        return self._backend.final_rows

    @abstractmethod
    def _describe(self, epochs: int, max_steps: int | None) -> Description:
        """Inspect the script's objects, and start its data loaders."""

    @abstractmethod
    def _device(self) -> tuple[str, str]:
        """Return the display name of the script's device, and an identifier of its kind.

        Devices of the same kind compute bit-identical results. The identifier is empty if it is
        unknown.
        """

    @abstractmethod
    def _read_weights(self, out: Floats) -> None:
        """Copy the model's parameters and buffers into their slots of a zeroed table."""

    @abstractmethod
    def _use_weights(self, weights: Floats) -> None:
        """Make the model compute with ``weights``. The array stays valid until this is called again."""

    @abstractmethod
    def _release_buffers(self) -> None:
        """Drop cached views of earlier calls' weight and gradient arrays, so they can be freed."""

    @abstractmethod
    def _train(
        self, sampler: Sampler, batch: Batch, info: MicrobatchInfo, out: Floats
    ) -> Generator[T, None, StepResult]:
        """Yield a microbatch to the loop's body, and write its gradient to ``out``.

        The body must cause a call of `_record_loss`. An empty microbatch is not yielded. The caller
        fills in the result's metrics and weight.
        """

    @abstractmethod
    def _accumulate(self, sampler: Sampler, batch: Batch, info: MicrobatchInfo) -> Iterator[T]:
        """Yield a microbatch to the loop's body in DiLoCo, and keep its gradient for `_step`.

        The microbatch is never empty.
        """

    @abstractmethod
    def _step(self) -> float | None:
        """Take a local step with the accumulated gradient, and return its learning rate.

        The result is None if the learning rate is unknown.
        """

    @abstractmethod
    def _download(self, weights: Floats, span: slice) -> None:
        """Copy each of the model's tensors that overlaps the elements ``span`` into ``weights``."""

    @abstractmethod
    def _upload(self, weights: Floats, span: slice) -> None:
        """Overwrite each model tensor that overlaps ``span`` with its values in ``weights``."""

    @abstractmethod
    def _validate(self, sampler: Sampler, batches: list[Batch]) -> Iterator[Any]:
        """Yield what the script's validation function returns for each batch."""

    @abstractmethod
    def _finish(self, weights: Floats | None) -> None:
        """Stop the data loaders, and leave the final weights, if any, in the script's model."""

    # The loop

    def _loop(self, description: Description) -> Iterator[T]:
        backend = self._backend = ScriptBackend(description, *self._device())

        @cache
        def sampler(training: bool, seed: int) -> Sampler:
            data = description.data if training else description.validation
            assert data is not None
            return Sampler(data, seed)

        files = ExitStack()
        try:
            initial = files.enter_context(_spill(self._initial_weights(description)))
            join_run(description, backend)
            for request in backend.requests():
                if request.weights is not None:
                    self._use_weights(request.weights)
                if request.kind == "gradient":
                    # The reply is set only when the script asks for its next batch. The docstring of
                    # `nodes.frameworks.worker.compute` explains why.
                    result = yield from self._gradient(sampler(True, request.seed), request)
                    request.reply.set_result(result)
                elif request.kind == "train_locally":
                    parts = description.microbatches or 1
                    result = yield from self._local_steps(
                        sampler(True, request.seed), request, parts
                    )
                    request.reply.set_result(result)
                elif request.kind in ("download", "upload"):
                    assert request.out is not None
                    move = self._download if request.kind == "download" else self._upload
                    move(request.out, slice(request.span.start, request.span.stop))
                    request.reply.set_result(None)
                elif request.kind == "evaluate":
                    request.reply.set_result(self._evaluate(sampler(False, request.seed), request))
                elif request.kind == "initial_weights":
                    initial.seek(0)
                    request.reply.set_result(np.fromfile(initial, np.float32))
                else:
                    self._release_buffers()
                    request.reply.set_result(None)
        finally:
            self._examples, weights = 0, backend.final_weights
            files.close()
            backend.close()
            self._finish(weights)
            exit_if_spare()

    def _initial_weights(self, description: Description) -> Floats:
        weights = aligned(description.size)
        weights.fill(0)
        self._read_weights(weights)
        set_skipped_steps(weights[description.step_counts], 0)
        for slot in description.parameters + description.buffers:
            if not is_finite(weights[slot.elements]):
                raise UserError(f"the initial {slot.tensor} contains NaN or infinity")
        return weights

    def _gradient(self, sampler: Sampler, request: Request) -> Generator[T, None, StepResult]:
        span, info, out = request.span, request.info, request.out
        assert out is not None
        batch = self._begin_microbatch(sampler, request.epoch, span, info)
        result = yield from self._train(sampler, batch, info, out)
        metrics = self._end_microbatch()
        finite = metrics.finite and is_finite(out)
        finite = finite and all(np.isfinite(one.values).all() for one in result.rows.values())
        return replace(
            result, examples=len(span), sums=metrics.sums, finite=finite, weight=metrics.weight
        )

    def _local_steps(
        self, sampler: Sampler, request: Request, parts: int
    ) -> Generator[T, None, StepResult]:
        """Take one local step per minibatch, splitting each minibatch into ``parts`` microbatches.

        The steps end early if a loss is NaN or infinite.
        """
        total, rate = StepResult(0, {"loss": 0.0}), None
        for step, minibatch in enumerate(request.batches, request.info.step):
            for index, span in enumerate(minibatch.split(parts)):
                if span:
                    info = MicrobatchInfo(step, index, parts, len(minibatch), False, ((0, parts),))
                    batch = self._begin_microbatch(sampler, request.epoch, span, info)
                    yield from self._accumulate(sampler, batch, info)
                    total += self._end_microbatch()
            rate = self._step()
            if not total.finite:
                break
        return replace(total, learning_rate=rate) if 0 <= (rate or 0) <= MAX_RATE else total

    def _begin_microbatch(
        self, sampler: Sampler, epoch: int, span: Span, info: MicrobatchInfo
    ) -> Batch:
        self.step, self.epoch, self.microbatch = info.step, epoch, info.microbatch
        self._examples, self._weight, self._means = len(span), None, {}
        return sampler.microbatch(epoch, span.start, span.stop, info)

    def _end_microbatch(self) -> StepResult:
        examples, self._examples, weight = self._examples, 0, self._weight or 0.0
        sums = self._sums("run.log()", self._means, weight) if examples else {"loss": 0.0}
        return StepResult(examples, sums, math.isfinite(sums["loss"]), weight=weight)

    def _evaluate(self, sampler: Sampler, request: Request) -> StepResult:
        batches = sampler.validation_batches(request.span.start, request.span.stop)
        sums, total, what = {"loss": 0.0}, 0.0, "the validation function"
        for batch, returned in zip(batches, self._validate(sampler, batches), strict=True):
            means = dict(returned) if isinstance(returned, Mapping) else {"loss": returned}
            weight = _weight(means.pop("weight", None), batch.stop - batch.start)
            means = {name: _scalar(f"{name} of {what}", value) for name, value in means.items()}
            for name, value in self._sums(what, means, weight).items():
                sums[name] = sums.get(name, 0.0) + value
            total += weight
        return StepResult(len(request.span), sums, math.isfinite(sums["loss"]), weight=total)

    def _sums(self, source: str, means: dict[str, float], weight: float) -> dict[str, float]:
        """Convert a batch's mean metrics to sums, and validate their names.

        Every batch must report the same names, because a metric that some batches lack would get a
        wrong mean.
        """
        if not weight and "loss" in means:  # a skipped batch; the mean over no tokens is NaN
            return {"loss": 0.0}
        if (expected := self._names.get(source)) is None:
            try:
                _SUMS.validate_python(means)
                valid = not any(name.startswith("val_") for name in means)
            except ValidationError:
                valid = False
            if not valid:
                raise UserError(
                    f'{source} reported {list(means)}: expected "loss" and up to {MAX_METRICS - 1} '
                    "other names of at most 40 letters, digits and _ . / -, not starting with val_"
                )
            self._names[source] = frozenset(means)
        elif expected != means.keys():
            name = min(expected ^ means.keys())
            raise UserError(f"{source} reported {name!r} for some batches only: report it for all")
        return {name: mean * weight for name, mean in means.items()}


def _spill(weights: Floats) -> IO[bytes]:
    """Write the initial weights to an unnamed temporary file, so that they take no memory.

    Training overwrites the model's own copy. The initial weights must still be kept, because a run that
    loses a slice before its first checkpoint starts from them again.
    """
    try:
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile())
            file.write(weights.data)
            file.flush()
            stack.pop_all()
    except OSError as error:
        raise NotReady(
            f"cannot keep the initial weights ({weights.nbytes:,} bytes) in a temporary file: "
            f"{error.strerror}; set TMPDIR to a directory with more space"
        ) from None
    return file


def _scalar(name: str, value: Any) -> float:
    try:
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        shape = getattr(value, "shape", None)
        found = type(value).__name__ if shape is None else f"shape {list(shape)}"
        raise UserError(f"{name} must be a scalar, the mean over the batch; got {found}") from None


def _weight(value: Any, examples: int) -> float:
    weight = float(examples) if value is None else _scalar("the weight", value)
    if not 0 <= weight < math.inf:
        raise UserError(f"the weight must be finite and not negative, not {weight}")
    return weight
