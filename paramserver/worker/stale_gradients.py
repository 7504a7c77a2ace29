"""SSP and ASP with gradients: compute an assignment's minibatches, and push each as the next computes.

While minibatch n computes, the worker pushes n - 1, reports it, and pulls the weights for n + 1.
Two orderings keep the guarantees of a loop without overlap:

- The pull for n + 1 starts after push n - 1 was applied. Weights therefore lack only the last of the
  worker's own pushes, and the overlap adds no staleness.
- Push n starts after the scheduler acknowledged the report of n - 1. So at most one push is ever
  unreported, which `TableRun.confirm_eviction` relies on, and nothing is
  pushed under an assignment that a report has ended.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from paramserver.base import Floats, Span, aligned, cancel_and_wait
from paramserver.scheduler.messages import Ack, DriftReport, TrainRange
from paramserver.worker.compute_thread import Measured, SparseExamples
from paramserver.worker.pushing import PreparedPush, PushingTrainer


class Minibatch(NamedTuple):
    """The examples of one push.

    They are the positions ``span`` of the assignment ``work``, and make up the worker's step ``step``.
    """

    work: TrainRange
    span: Span
    step: int

    def __str__(self) -> str:
        return f"positions {self.span.start} to {self.span.stop} of epoch {self.work.epoch}"


def minibatches(work: TrainRange, first_step: int) -> Iterator[Minibatch]:
    """Split an assigned range of examples into minibatches, each of which results in one push."""
    for step, start in enumerate(range(work.start, work.stop, work.batch_size), first_step):
        yield Minibatch(work, Span(start, min(start + work.batch_size, work.stop)), step)


class StaleGradientTrainer(PushingTrainer):
    """Trains on the assignments of one incarnation of an SSP or ASP worker that pushes gradients."""

    def __post_init__(self) -> None:
        super().__post_init__()
        spec = self.spec
        self._overlaps = spec.table.consistency == "asp" or spec.staleness > 0
        self._buffers: dict[int, Floats] = {}

    async def train(self, work: TrainRange, group: asyncio.TaskGroup) -> None:
        """Train on a range, and on any further ranges that the scheduler reserves for this worker.

        The result of the last push, or a result that is not finite, is added to the next report to the
        scheduler, which this method does not send.

        Args:
            work: The first range.
            group: Owns the prefetch, which outlives this call.

        Raises:
            ParamserverError: A pull, push or report failed.
        """
        self.stopwatch.start()
        queue = deque(minibatches(work, work.step))
        current = queue.popleft()
        computing = asyncio.create_task(self._compute(current, group))
        try:
            if self._overlaps and not queue:
                await self._report(current, queue)
            while True:
                update = await computing
                if not self.thread.check_finite(update.result, str(current)):
                    return
                if ahead := self._overlaps and bool(queue) and not self.is_leaving:
                    computing = asyncio.create_task(self._compute(queue[0], group))
                if not await self.push(current.work, current.span, update) or not queue:
                    return
                current = queue.popleft()
                if ahead and self.prefetcher.iteration == current.step:
                    self.prefetcher.prefetch(group, current.step + 1)
                if not await self._report(current, queue) or self.is_leaving:
                    return
                if not ahead:
                    computing = asyncio.create_task(self._compute(current, group))
        finally:
            if not computing.done():  # its examples stay with the assignment, and were never pushed
                await cancel_and_wait(computing)
                self.prefetcher.stop()
            if not computing.cancelled():
                computing.exception()  # the error of a discarded minibatch does not matter

    async def _report(self, current: Minibatch, queue: deque[Minibatch]) -> bool:
        """Send a report, and return False if the scheduler has revoked the assignment.

        If ``current`` is the last minibatch and pushes overlap with computing, the report also asks for
        the next assignment, whose minibatches are added to ``queue``.
        """
        reserve = self._overlaps and not queue and not self.is_leaving
        reply = await self.reporter.report(wants_work=False, reserve=reserve)
        if isinstance(reply, TrainRange):
            queue.extend(minibatches(reply, current.step + 1))
        return not (isinstance(reply, Ack) and reply.revoked)

    async def _compute(self, minibatch: Minibatch, group: asyncio.TaskGroup) -> PreparedPush:
        """Compute the update to push for a minibatch, in a buffer that no push in flight is reading."""
        index = minibatch.step % 2 if self._overlaps else 0
        if index not in self._buffers:
            self._buffers[index] = aligned(self.spec.table.size)
        out = self._buffers[index]
        result, rows, _ = await self._train(minibatch, out, group)
        return await self.prepare_push(result, out, rows)

    async def _train(self, minibatch: Minibatch, out: Floats, group: asyncio.TaskGroup) -> Measured:
        """Wait for the weights that a minibatch needs, and write its gradient to ``out``."""
        work, span, step = minibatch
        prefetcher = self.prefetcher
        await prefetcher.next(step)
        if self.stale_rate.record_pull(work, prefetcher.front):
            control = self.stale_rate.control
            self.reporter.pending.drift = DriftReport(control.drift or 0.0, control.factor)
        if not self.is_pushing:  # otherwise `train` starts it after the push
            prefetcher.prefetch(group, step + 1)
        pulled: dict[str, Floats] = {}

        async def compute() -> Measured:
            call = None
            if self.spec.table.rows:
                examples = SparseExamples("train", work.epoch, span, None)
                with self.stopwatch.measure("network"):
                    call = await self.thread.pull_rows(examples)
                assert call is not None
                call.pulled |= pulled  # a repetition must not see newer rows
                pulled.update(call.pulled)
            weights = prefetcher.weights()
            with self.stopwatch.measure("compute"):
                result, rows = await self.thread.train(
                    weights, work.epoch, span, [span], step, out, work.learning_rate, call=call
                )
            return await self.thread.measure(result, rows, out, len(span))

        async def repeat() -> Measured:
            prefetcher.upload_again()
            return await compute()

        return await self.watch.settle(work.epoch, await compute(), repeat)
