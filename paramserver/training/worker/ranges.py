"""SSP and ASP training: compute the minibatches of assignments, and push each while the next computes.

While minibatch n computes, the worker pushes n - 1, reports it, and pulls the weights for n + 1.
Two orderings keep the guarantees of a loop without overlap:

- The pull for n + 1 starts after push n - 1 was applied. Weights therefore lack only the last of the
  worker's own pushes, and the overlap adds no staleness.
- Push n starts after the scheduler acknowledged the report of n - 1. So at most one push is ever
  unreported, which `TableRun.confirm_eviction` relies on, and nothing is
  pushed under an assignment that a report has ended.

A worker that takes local steps does not overlap: it pulls, trains, pushes and reports in turn.
`paramserver.shard.dense.deltas` has the rule that its deltas follow.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Iterator
from functools import cached_property
from typing import Any, NamedTuple

from paramserver.base import Floats, Span, aligned, cancel_and_wait
from paramserver.client import PushResult
from paramserver.config import Rows
from paramserver.errors import DeadlineExceeded, NonFinite
from paramserver.scheduler import exploded
from paramserver.scheduler.messages import Ack, RangeDone, TrainRange
from paramserver.shard import EncodedGradient, LookAhead
from paramserver.training.task import StepResult
from paramserver.training.worker.compute_thread import SparseExamples
from paramserver.training.worker.downpour import Downpour
from paramserver.training.worker.local_schedule import Sharing
from paramserver.training.worker.trainer import Trainer

log = logging.getLogger(__name__)


class Minibatch(NamedTuple):
    """The examples of one push.

    They are the positions ``span`` of the assignment ``work``, and make up the worker's step ``step``.
    """

    work: TrainRange
    span: Span
    step: int

    def __str__(self) -> str:
        return f"positions {self.span.start} to {self.span.stop} of epoch {self.work.epoch}"

    @property
    def batches(self) -> list[Span]:
        """The examples of each local step."""
        size = max(self.work.batch_size // self.work.local_steps, 1)
        stop = self.span.stop
        return [Span(at, min(at + size, stop)) for at in range(self.span.start, stop, size)]


class PreparedPush(NamedTuple):
    """A push that is ready to be sent.

    ``values`` is the dense update, float32 [size] or compressed, and ``rows`` has the gradients of the
    sparse tables. ``versions`` are the slice versions of the weights that both were computed from.
    """

    result: StepResult
    values: Floats | EncodedGradient
    versions: list[int]
    rows: Rows = ()


def minibatches(work: TrainRange, first_step: int) -> Iterator[Minibatch]:
    """Split an assigned range of examples into minibatches, each of which results in one push."""
    for step, start in enumerate(range(work.start, work.stop, work.batch_size), first_step):
        yield Minibatch(work, Span(start, min(start + work.batch_size, work.stop)), step)


class RangeTrainer(Trainer):
    """Trains on the SSP or ASP assignments of one incarnation of a worker."""

    def __post_init__(self) -> None:
        spec = self.spec
        self._downpour: Downpour | None = None
        if spec.pull_every is not None:
            self._downpour = Downpour(
                self.prefetcher, spec.local_steps, spec.pull_every, self._train_locally
            )
        # Local steps rule out prefetching: from weights that lack its last push, a worker would
        # compute that push again.
        allows_stale = spec.table.consistency == "asp" or spec.staleness > 0
        self._overlaps = spec.mode == "gradient" and allows_stale
        self._buffers: dict[int, Floats] = {}
        self._pushing = False
        self._push_timeout: asyncio.Timeout | None = None
        self._leaving = False
        self._stage: Span | None = None

    @cached_property
    def _look_ahead(self) -> LookAhead:
        """The previous pull of a worker that pushes deltas, which takes as much memory as the model."""
        return LookAhead(self.spec.table.size, self.spec.table.state)

    def leave(self) -> None:
        """Make `train` return after the push in progress, or after the next push if there is none."""
        self._leaving = True
        if self._push_timeout is not None:
            now = asyncio.get_running_loop().time()
            self._push_timeout.reschedule(now + self.spec.timeout)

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
                if ahead := self._overlaps and bool(queue) and not self._leaving:
                    computing = asyncio.create_task(self._compute(queue[0], group))
                if not await self._push(current, update) or not queue:
                    return
                current = queue.popleft()
                if ahead and self.prefetcher.iteration == current.step:
                    self.prefetcher.prefetch(group, current.step + 1)
                if not await self._report(current, queue) or self._leaving:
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
        reserve = self._overlaps and not queue and not self._leaving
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
        rows: Rows = ()
        if self.spec.has_async_deltas:
            result = await self._train_delta(minibatch, out)
        else:
            result, rows = await self._train(minibatch, out, group)
        values: Floats | EncodedGradient = out
        if self.spec.table.compression is not None and result.finite:
            with self.stopwatch.measure("network"):
                values = await self.thread.run(self.table.encode, out)
        return PreparedPush(result, values, self.prefetcher.front.versions.tolist(), rows)

    async def _train_delta(self, minibatch: Minibatch, out: Floats) -> StepResult:
        """Write a delta to ``out``, and take its local steps a second time if they diverge.

        With a high learning rate, any optimizer has a small chance to diverge. N workers take that
        chance N times, and a single such delta would ruin the weights for all of them. So the worker
        discards such a delta, and starts over from newly pulled weights with a fresh optimizer. If that
        diverges too, the cause is not chance, and the result goes on to the run's usual checks.
        """
        stage = self.spec.stage_epochs(minibatch.work.epoch)
        if stage != self._stage:
            self._stage = stage
            self._look_ahead.forget()
        result = await self._attempt_delta(minibatch, out)
        if self._has_diverged(result, minibatch.work.epoch):
            log.warning(
                "local training on %s diverged: repeating it with a fresh optimizer", minibatch
            )
            self.thread.schedule.restart()
            self._look_ahead.forget()
            result = await self._attempt_delta(minibatch, out)
        self.reporter.pending.learning_rate = self.thread.schedule.last_rate
        return result

    async def _attempt_delta(self, minibatch: Minibatch, out: Floats) -> StepResult:
        """Pull the weights, take local steps from a point ahead of them, and write the delta."""
        spec = self.spec
        thread = self.thread
        look_ahead = self._look_ahead
        work = minibatch.work
        batches = minibatch.batches
        phase = spec.optimizer.phase_at(work.minibatches)
        trainable = None if phase is None else phase.trainable
        per_epoch = math.ceil(spec.examples * work.local_steps / work.batch_size)
        total = per_epoch * len(spec.stage_epochs(work.epoch))
        self.reporter.compute_timeout = max(spec.compute_timeout, spec.timeout * len(batches))

        await self.prefetcher.next(minibatch.step)
        pulled = self.prefetcher.front.weights
        versions = self.prefetcher.front.versions.tolist()
        with self.stopwatch.measure("compute"):
            start = await thread.run(look_ahead.start, pulled, versions, work.workers, trainable)
            thread.schedule.sharing = Sharing(look_ahead.pace, work.workers, total)
            result = await thread.train_locally(
                start, work.epoch, batches, work.minibatches, out, work.learning_rate
            )
            result = await thread.verified(result, out)
            if result.finite:
                await thread.run(look_ahead.finish, pulled, out)
        return result

    def _has_diverged(self, result: StepResult, epoch: int) -> bool:
        """Return True if local steps have given NaN or infinity, or an exploded loss."""
        is_pretraining = self.spec.pretraining_layer_at(epoch) is not None  # with another loss
        loss = result.sums.get("loss", 0.0) / max(result.examples, 1)
        return not result.finite or (
            not is_pretraining and exploded(loss, self.spec.untrained_loss)
        )

    async def _train(
        self, minibatch: Minibatch, out: Floats, group: asyncio.TaskGroup
    ) -> tuple[StepResult, Rows]:
        """Wait for the weights that a minibatch needs, and write its gradient to ``out``."""
        work, span, step = minibatch
        prefetcher = self.prefetcher
        batches = minibatch.batches
        rows: Rows = ()
        if self._downpour is not None:
            result = await self._downpour.train(work.epoch, batches, out, work.learning_rate)
        else:
            await prefetcher.next(step)
            if not self._pushing:  # otherwise `train` starts it after the push
                prefetcher.prefetch(group, step + 1)
            call = None
            if self.spec.table.rows:
                with self.stopwatch.measure("network"):
                    call = await self.thread.pull_rows(
                        SparseExamples("train", work.epoch, span, None)
                    )
            weights = prefetcher.weights()
            rate = work.learning_rate
            with self.stopwatch.measure("compute"):
                result, rows = await self.thread.train(
                    weights, work.epoch, span, batches, step, out, rate, call=call
                )
        return await self.thread.verified(result, out), rows

    async def _train_locally(self, *arguments: Any) -> StepResult:
        with self.stopwatch.measure("compute"):
            return await self.thread.train_locally(*arguments)

    async def _push(self, minibatch: Minibatch, update: PreparedPush) -> bool:
        """Push an update and add it to the pending report; return False if it was refused."""
        reporter = self.reporter
        span = minibatch.span
        self._pushing = True
        try:
            with self.stopwatch.measure("network"):
                outcome = await self._send(update, len(span), minibatch.work.learning_rate)
        except NonFinite as error:
            reporter.pending.count_pushes(refused=1)
            reporter.pending.non_finite_error = str(error)
            return False
        except BaseException:
            reporter.pending.repeated += len(span)  # the push may have reached some primaries
            raise
        finally:
            self._pushing = False
        result = update.result
        reporter.pending.pushed(outcome)
        reporter.pending.range_done(
            RangeDone(minibatch.work.assignment, span.stop, result.examples, dict(result.sums)),
            self.table.router.entry.chain_version,
        )
        return True

    async def _send(
        self, update: PreparedPush, examples: int, fixed_rate: float | None
    ) -> PushResult:
        """Send a push, retrying for ``recovery_timeout`` seconds.

        Giving up while the update is still replicating over a slow link would train its examples
        twice. A worker that is leaving waits for only one request timeout.
        """
        is_delta = self.spec.has_async_deltas
        try:
            async with asyncio.timeout(None) as self._push_timeout:
                return await self.table.push_checked(
                    update.values,
                    scale=1.0 / examples if self.spec.mode == "gradient" else 1.0,
                    is_delta=is_delta,
                    pace=self._look_ahead.pace if is_delta else 0,
                    computed_from=update.versions,
                    rows=update.rows,
                    learning_rate=self.spec.shard_rate(fixed_rate),
                    timeout=self.spec.timeout if self._leaving else self.spec.recovery_timeout,
                )
        except TimeoutError:
            raise DeadlineExceeded("a push timed out while this worker was leaving") from None
        finally:
            self._push_timeout = None
