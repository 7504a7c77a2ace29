"""Hands a worker's numerical work to the script's own thread, which runs the training loop.

The peer expects to call a `Compute`, but the script expects to iterate over batches. The peer's event
loop runs in a background thread, and makes its calls from a separate compute thread. `ScriptBackend`
puts each call into a queue as a `Request`, and blocks the compute thread until the script's thread has
replied.

Two rules make this safe. First, only the script's thread touches the model, and the compute thread
stays blocked for as long as the script's thread works on its request. Otherwise the peer could push a
half-written gradient, or overwrite the weights during a forward pass. Second, every request gets a
reply or an error, however the loop ends. Otherwise the compute thread would wait forever, and the
process could not exit.

For example, the peer needs the gradient of the examples 128 to 159 in step 7:

1. The compute thread calls `gradient` with the weights of step 7 and an array ``out``, and blocks.
2. The script's thread, which was waiting inside ``for batch in run.batches()``, takes the request. It
   makes the model use those weights, and yields the 32 examples to the loop's body.
3. The body calls ``run.backward(loss)``, which writes to ``out``. The reply is not set yet, because the
   rest of the body may still use the weights or fail.
4. The ``for`` statement asks for the next batch. Now the reply is set, and the peer pushes ``out``.

If the body raises an exception instead, no reply is ever set. `close` then stops the worker through
``on_close``, and only afterward fails the open request. In the other order, the worker would report a
failed computation to the scheduler, which would ban it from the run. The lock keeps a new request from
being queued after `close` has looked for an open one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Any, Literal

from nodes.frameworks.description import Description
from nodes.frameworks.task import description_of
from paramserver.base import Floats, Span
from paramserver.checkpoint import MappedRows
from paramserver.config import Ids, RunSpec
from paramserver.errors import ParamserverError, UserError
from paramserver.scheduler import Split
from paramserver.training import (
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
    """One call of a `Compute` method, which is handed from the compute thread to the script's thread.

    Attributes:
        kind: The name of the method.
        seed: The run's seed.
        weights: float32 [table size] to compute with, or None if they are unchanged.
        epoch: The epoch, from 0.
        span: The positions of the examples in the epoch's order, or the table elements to download or
            upload.
        out: The array that receives the gradient. For a download or an upload, it is the worker's copy
            of the weights.
        info: The microbatch's position within its step. For local steps, it holds the number of the
            first step.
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
    """Passes each call of the peer to the script's thread, and waits for the result.

    This class implements `Backend`, `SparseCompute` and `InPlaceCompute`. The module docstring explains
    the hand-over.

    Args:
        description: What this worker trains.
        device: The display name of its device.
        kind: Identifies devices that compute bit-identical results.

    Attributes:
        state: "training" while the script is in its loop, "completed" once it has the final weights,
            and "left" if it has ended the loop in any other way.
        final_weights: The weights that were passed to `finish`, from the end of `requests` until
            `close`.
        final_rows: The sparse tables that were passed to `finish`.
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
        """Yield each call of the compute thread, until `finish` or `abort` is called.

        The caller must set each request's reply, and must call `close` at the end. The wait for the
        next request has no timeout, because the peer calls `abort` if it loses its run.
        """
        while isinstance(item := self._queue.get(), Request):
            yield item
        if isinstance(item, BaseException):
            raise item
        self.final_weights = item

    def close(self) -> None:
        """Record that the script's training loop has ended, so that it can serve no more requests.

        The request in progress, if any, and all later requests fail with an error.
        """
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
        """Do nothing, because the script has already opened its device."""

    def build(
        self, spec: RunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        """Return this object as the run's `Compute`, together with the fingerprint of the run's data.

        The method raises `UserError` if this worker's script does not match the run's script.
        """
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
        """Make the script's thread drop its references to the arrays that earlier calls passed in."""
        self._call(Request("release_buffers", self._seed))

    def use_rows(self, reader: RowReader) -> None:
        """Store the reader through which the script's thread fetches the rows of sparse tables."""
        self.rows = reader

    def row_ids(self, *_: object, **__: object) -> Mapping[str, Ids]:
        """Return no ids, because a script's ids become known only during its forward pass."""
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
        """Compute a gradient by running the body of the script's loop; see `Compute.gradient`."""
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
        """Take local steps with the script's own loop and optimizer; see `InPlaceCompute`."""
        epoch, info = steps.epoch, MicrobatchInfo(steps.update)
        request = Request(
            "train_locally", self._seed, epoch=epoch, info=info, batches=steps.batches
        )
        result: StepResult = self._call(request)
        return result

    def download(self, weights: Floats, span: slice) -> None:
        """Copy the tensors of the script's model that overlap ``span`` into ``weights``."""
        self._call(Request("download", self._seed, span=Span(span.start, span.stop), out=weights))

    def upload(self, weights: Floats, span: slice) -> None:
        """Overwrite the tensors of the script's model that overlap ``span`` from ``weights``."""
        self._call(Request("upload", self._seed, span=Span(span.start, span.stop), out=weights))


def _loop_ended() -> ParamserverError:
    return ParamserverError("the script has left its training loop")
