"""Hands a worker's numerical work to the script's own thread, which runs the training loop."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, Literal

from nodes.frameworks.description import Description
from nodes.frameworks.task import description_of
from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.checkpoint.rows import MappedRows
from paramserver.config.spec.rows import Ids
from paramserver.config.spec.run import RunSpec
from paramserver.errors import ParamserverError, UserError
from paramserver.scheduler.work.evaluation import Split
from paramserver.training.task import (
    FULL_BATCH,
    BlobFetcher,
    Compute,
    LocalSteps,
    MicrobatchInfo,
    ReportActivity,
    RowReader,
    StepResult,
)


@dataclass(slots=True)
class Request:
    """A call of a `Compute` method, which waits for ``reply``.

    Attributes:
        kind: The method.
        seed: The run's seed.
        weights: float32 [table size] to compute with, or None if they are unchanged.
        epoch: The epoch, from 0.
        span: Positions in the epoch's order, or the elements to download or upload.
        out: Receives the gradient; or the worker's copy of the weights, to download or upload.
        info: The microbatch's position within its step, or the first local step.
        batches: The minibatches of local steps.
        reply: Receives the method's result.
    """

    kind: Literal[
        "initial_weights",
        "gradient",
        "evaluate",
        "release_buffers",
        "train_locally",
        "download",
        "upload",
    ]
    seed: int
    weights: Floats | None = None
    epoch: int = 0
    span: Span = field(default_factory=lambda: Span(0, 0))
    out: Floats | None = None
    info: MicrobatchInfo = FULL_BATCH
    batches: Sequence[Span] = ()
    reply: Future[Any] = field(default_factory=Future)


class ScriptBackend:
    """Implements `Backend`, `SparseCompute` and `InPlaceCompute` by passing on each call.

    Args:
        description: What this worker trains.
        device: The display name of its device.
        kind: Identifies devices that compute bit-identical results.

    Attributes:
        state: "training" while the script is in its loop, "completed" once it has the final weights,
            and "left" if it has ended the loop in any other way.
        final_weights: The argument of `finish`, once `requests` has ended.
        final_rows: Likewise.
        rows: Reads the run's sparse tables during a call, if it has any.
        on_close: Called when the loop ends, before the open call fails.
    """

    checks_finite = True

    def __init__(self, description: Description, device: str, kind: str) -> None:
        self._description, self.device, self.kind = description, device, kind
        self.state: Literal["training", "completed", "left"] = "training"
        self.final_weights: Floats | None = None
        self.final_rows: Mapping[str, MappedRows] = {}
        self.rows: RowReader | None = None
        self.on_close: Callable[[], None] = lambda: None
        self._seed = description.seed
        self._queue: SimpleQueue[Request | Floats | BaseException] = SimpleQueue()
        self._lock = threading.Lock()
        self._open: Request | None = None  # the compute thread makes one call at a time

    # Any thread

    def finish(self, weights: Floats, rows: Mapping[str, MappedRows]) -> None:
        """End the script's loop with the final weights, float32 [table size], and sparse tables."""
        self.final_rows = rows
        self._queue.put(weights)

    def abort(self, error: BaseException) -> None:
        """Make the script's loop raise ``error`` once its current microbatch is done."""
        self._queue.put(error)

    # The script's thread

    def requests(self) -> Iterator[Request]:
        """Yield each call until `finish` or `abort`. The caller sets its reply, and calls `close`.

        The wait is not bounded here: the peer calls one of the two when it loses its run.
        """
        while isinstance(item := self._queue.get(), Request):
            yield item
        if isinstance(item, BaseException):
            raise item
        self.final_weights = item

    def close(self) -> None:
        """Record that the loop has ended, and fail the open call and all later ones."""
        if self.state != "training":
            return
        self.on_close()
        with self._lock:
            self.state = "left" if self.final_weights is None else "completed"
            self.final_weights = None
            if self._open is not None and not self._open.reply.done():
                self._open.reply.set_exception(_loop_ended())

    # The compute thread

    def open(self) -> None:
        """Do nothing: the script has opened its device."""

    def build(
        self, spec: RunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        """Check that the run trains what this worker has described; see `Backend.build`."""
        if (difference := self._description.first_difference(description_of(spec))) is not None:
            raise UserError(f"this script does not match run {spec.name}: {difference}")
        self._seed = spec.seed
        return self, spec.data_fingerprint

    def _call(self, request: Request) -> Any:
        with self._lock:
            if self.state != "training":
                raise _loop_ended()
            self._open = request
            self._queue.put(request)
        try:
            return request.reply.result()
        finally:
            self._open = None

    def release_buffers(self) -> None:
        """Let the script drop its views of earlier arrays."""
        self._call(Request("release_buffers", self._seed))

    def use_rows(self, reader: RowReader) -> None:
        """Keep the reader for the script's thread; see `SparseCompute.use_rows`."""
        self.rows = reader

    def row_ids(self, *_: object, **__: object) -> Mapping[str, Ids]:
        """Return no ids: only the forward pass knows them."""
        return {}

    def initial_weights(self, seed: int) -> Floats:
        """Return the weights with which the script created its model."""
        weights: Floats = self._call(Request("initial_weights", seed))
        return weights

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Let the script's loop run once; see `Compute.gradient`."""
        request = Request("gradient", self._seed, weights, epoch, Span(start, stop), out, info)
        result: StepResult = self._call(request)
        return result

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Run the script's validation function; see `Compute.evaluate`."""
        request = Request("evaluate", self._seed, weights, span=Span(start, stop))
        result: StepResult = self._call(request)
        return result

    def train_locally(self, weights: Floats | None, steps: LocalSteps, out: Floats) -> StepResult:
        """Let the script's loop and optimizer run; see `InPlaceCompute`."""
        epoch, info = steps.epoch, MicrobatchInfo(steps.update)
        request = Request(
            "train_locally", self._seed, epoch=epoch, info=info, batches=steps.batches
        )
        result: StepResult = self._call(request)
        return result

    def download(self, weights: Floats, span: slice) -> None:
        """Read a part of the script's model; see `InPlaceCompute.download`."""
        self._call(Request("download", self._seed, span=Span(span.start, span.stop), out=weights))

    def upload(self, weights: Floats, span: slice) -> None:
        """Overwrite a part of the script's model; see `InPlaceCompute.upload`."""
        self._call(Request("upload", self._seed, span=Span(span.start, span.stop), out=weights))


def _loop_ended() -> ParamserverError:
    return ParamserverError("the script has left its training loop")
