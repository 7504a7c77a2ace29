"""A worker's loop for BSP, with one request and one reply per shard and step.

Reports to the scheduler are sent in the background, so a step never waits for the scheduler.

To keep replication off the critical path, a primary may send an *early reply*: it returns the weights
of the next step as soon as it has applied a step, before its backups have that step. If the primary
fails just then, the backup that replaces it is one step behind, and the step has been undone on its
slices. The workers repair this, because no other peer has the lost gradients.

The invariant is that a worker never stops working while a step that had an early reply may still be
uncommitted. Otherwise some slices could lack that step forever, and the run would hang. Four rules
uphold it:

- A push asks for an early reply only if the worker is going to push the next step too (`_push`).
- A primary that is behind rejects that next push with `StepNotOpen`. The worker then goes back to the
  first step that it does not know to be committed (`train`).
- If the next push is called off, because the plan changes or the worker leaves, nothing would reveal
  an undone step. The worker then goes back in the same way, and repeats its pushes (`_next_window`).
- If the early reply had no usable weights, the worker pulls them first. If a chain changes meanwhile,
  or if that pull times out, the worker goes back too (`_pull`).

For example, a table has slice 0 on shard A with backup B, and slice 1 on shard C. A worker pushes step
7, and both primaries reply early, with the weights of step 8 and the news that the steps before 7 are
committed. A crashes before B has received step 7. The worker computes step 8 and pushes it to B, which
is still at step 7 and raises `StepNotOpen`. The worker pulls the weights of step 7, which C has
retained, computes the same gradient again, and pushes it. B applies it, and C acknowledges it as a
duplicate. Both slices are now at step 8, with the weights that they would have had without the crash.

Between hosts, the transfers overlap with the computation; see `paramserver.training.worker.overlap`.
See also `docs/concepts/scaling.md`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np

from paramserver.base import MIN_RETRY_DELAY, Floats, Span, aligned, cancel_and_wait, precise_clock
from paramserver.client import PartialSum
from paramserver.config import OVERFLOW_LOSS, Rows, Window, add_blocks, children, subtrees
from paramserver.errors import NonFinite, ParamserverError, StepNotOpen
from paramserver.rpc import ARENA, is_referenced
from paramserver.scheduler.messages import (
    AssignedWindow,
    Calibrate,
    MicrobatchDone,
    StepPlan,
    StepProgress,
)
from paramserver.shard import Encoded
from paramserver.training.task import MicrobatchInfo, StepResult
from paramserver.training.worker.compute_thread import Examples
from paramserver.training.worker.overlap import Overlap
from paramserver.training.worker.rows import StepPassed
from paramserver.training.worker.speed import MAX_SAMPLES, SpeedMeter
from paramserver.training.worker.table import Overlapped
from paramserver.training.worker.trainer import Trainer

log = logging.getLogger(__name__)

T = TypeVar("T")

MAX_INLINE_ADD = 1 << 19
"""Largest table, in elements, whose gradients are added on the event loop (about 0.2 ms)."""
MAX_CALIBRATION_SECONDS, MAX_RECALIBRATION_SECONDS = 1.5, 0.75
"""A calibration repeats its microbatch only if it is expected to end within this time. The second limit
applies once the worker has trained, because it then needs less time to warm up.
"""


class _Interrupted(Exception):
    """Raised to abandon a step because the plan has changed or the worker is leaving."""


class _NotFinite(Exception):
    """Raised to stop training after a non-finite result, which is in the pending report."""


class _Ahead(NamedTuple):
    """A microbatch that started before its weights had all arrived, and the array for its gradient."""

    window: Window
    info: MicrobatchInfo
    overlap: Overlap
    out: Floats
    result: asyncio.Task[tuple[StepResult, Rows]]


class BspTrainer(Trainer):
    """Trains the steps of a `StepPlan`.

    Attributes:
        error: Why the last attempt failed; None once a push has succeeded.
    """

    def __post_init__(self) -> None:
        self._now = precise_clock()
        self._meter = SpeedMeter()
        self._plan = StepPlan(0, 0, [], 0.0)
        self._step = self._committed = 0
        self._last_early = -1  # the last step whose push asked for an early reply
        self._sums: dict[Span, PartialSum] = {}  # of step `_sums_step`
        self._sums_step = -1
        self._to_compute = 0
        self._free_buffers: list[Floats] = []
        self._buffers_in_flight = False
        self._ahead: _Ahead | None = None
        self._overlapped: Overlapped | None = None  # of the push that is being prepared
        self._partly_pulled = -1  # the step of which the back buffer has some slices
        self._provisional = -1, 0  # the step after an early reply, and the push's chain version
        self._waiting: asyncio.Timeout | None = None
        self._pushing = self._leaving = False
        self.error: str | None = None

    def leave(self) -> None:
        """Ask the training loop to stop after the current step.

        If the shards acknowledged a step before it was replicated, the loop first waits until that step
        is committed.
        """
        self._leaving = True
        if not self._pushing:
            self._interrupt()

    async def train(self, plan: StepPlan, group: asyncio.TaskGroup) -> None:
        """Train until the plan has no more steps for this worker. Replies to reports extend the plan.

        Also returns when the worker is leaving, or has put a non-finite result into its report.

        Args:
            plan: The first plan.
            group: Owns the task that reports in the background.

        Raises:
            ParamserverError: A request to a shard failed.
        """
        self._plan, self._step = plan, self._floor(plan)
        self._partly_pulled = -1
        reporting, completed = group.create_task(self._report_periodically()), False
        try:
            while (assigned := self._next_window()) is not None:
                try:
                    await self._train_step(assigned)
                except StepNotOpen as error:
                    log.debug("recomputing from step %s: %s", self._floor(self._plan), error)
                    self._step = self._floor(self._plan)
                except StepPassed:  # pulling the step again tells how far the shards are
                    self.prefetcher.invalidate()
                    await asyncio.sleep(MIN_RETRY_DELAY)
                except _Interrupted:
                    pass
            completed = True
        except _NotFinite:
            pass
        finally:
            reporting.cancel()
            self.thread.drop_ahead()
            self._drop_ahead()
            # Without a revision, the scheduler sends the plan again.
            self._record_progress(self._plan.revision if completed else None)

    async def calibrate(self, work: Calibrate) -> None:
        """Measure this worker's speed on a microbatch whose result is discarded."""
        self._meter, self._to_compute = SpeedMeter(), 0
        out, started = self._acquire(), self._now()
        # A step that overlaps hides its push, so it waits for only one of its two transfers.
        arrays = 2 if self.table.crosses_hosts and self.thread.overlaps else 1
        limit = MAX_CALIBRATION_SECONDS if self._sums_step < 0 else MAX_RECALIBRATION_SECONDS
        for done in range(1, MAX_SAMPLES + 1):
            pulling = self._now()
            await self.prefetcher.pull_latest(exact=False)
            self._meter.record_transfer((self._now() - pulling) / arrays, self._now())
            info = self._info(work.window, work.window.step, 0)
            await self._compute_microbatch(
                work.window, info._replace(discarded=True, assigned=()), out
            )
            next_end = (self._now() - started) * (done + 1) / done
            if self._meter.is_warm or next_end > limit:
                break
        self._free_buffers.append(out)
        self.error = None
        speed = self._meter.pop_speed()
        self.reporter.pending.speed = speed and speed._replace(warm=True)

    # The plan

    def _floor(self, plan: StepPlan) -> int:
        """Return the first step of ``plan`` that this worker may still have to compute.

        Steps that are known to be committed are skipped, unless the run uses a solver. A solver needs
        the loss of a step even if the shards have already committed its gradient.
        """
        return plan.first if self.spec.uses_solver else max(plan.first, self._committed)

    def _next_window(self) -> AssignedWindow | None:
        """Advance to this worker's next step, and return the window of the plan that contains it.

        Return None if the plan has no further step, or if the worker is ready to leave.
        """
        floor = self._floor(self._plan)
        # A failover may have undone a step that had an early reply, and only the push of the next step
        # would reveal that. If this worker is not going to send that push, it repeats the steps that it
        # does not know to be committed. The module's docstring has an example.
        pauses = self._leaving or not self._ranges(self._step)
        self._step = floor if pauses and not self.spec.uses_solver else max(self._step, floor)
        for assigned in self._plan.windows:
            if self._step < assigned.window.end:
                self._step = max(self._step, assigned.window.step)
                return None if self._leaving and self._step > self._last_early else assigned
        return None

    def _ranges(self, step: int) -> Sequence[tuple[int, int]]:
        """Return this worker's ranges of microbatches in ``step``."""
        own = (ranges for window, ranges in self._plan.windows if window.step <= step < window.end)
        return next(own, ())

    def _update_plan(self, plan: StepPlan) -> None:
        """Adopt the scheduler's newer assignment of microbatches to this worker.

        A wait for the shards is interrupted if the new ``plan`` changes what the worker should do now.
        """
        before, known = self._ranges(self._step), {item.window for item in self._plan.windows}
        self._plan = plan
        if self._waiting is None:
            return
        earlier = any(w.step < self._step and w not in known for w, _ in plan.windows)
        if self._ranges(self._step) != before or (earlier and not self._pushing):
            self._interrupt()
            if not self._pushing:  # the step that it waits for may now need its work first
                self._step = self._floor(plan)

    def _interrupt(self) -> None:
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(asyncio.get_running_loop().time())

    async def _unless_interrupted(self, request: Coroutine[Any, Any, T]) -> T:
        """Await a request to the shards, and raise `_Interrupted` if this worker abandons the step.

        The request may take long, because the shards wait for the other workers' gradients.
        """
        try:
            async with asyncio.timeout(None) as self._waiting:
                return await request
        except TimeoutError:
            raise _Interrupted from None
        finally:
            self._waiting = None

    # Reports

    def _record_progress(self, revision: int | None, *, remaining: float | None = None) -> None:
        pending = self.reporter.pending
        pending.progress = StepProgress(self._step, self._committed, revision, remaining)
        pending.speed = self._meter.pop_speed() or pending.speed

    async def _report_periodically(self) -> None:
        """Report until cancelled. Training continues while the scheduler fails over."""
        while True:
            await asyncio.sleep(self._plan.report_interval)
            self._record_progress(self._plan.revision, remaining=self._meter.remaining(self._now()))
            self.reporter.pending.transient_error = self.error
            if isinstance(reply := await self.reporter.report_in_background(), StepPlan):
                self._update_plan(reply)

    # One step

    async def _train_step(self, assigned: AssignedWindow) -> None:
        """Pull the weights of the current step if they are missing, or else compute and push."""
        step = self._step
        if self.prefetcher.iteration != step:
            self._drop_ahead()
            await self._pull(step)
            return
        self._overlapped = Overlapped() if self.table.crosses_hosts else None
        try:
            await self._compute_and_push(step, assigned)
        finally:
            overlapped, self._overlapped = self._overlapped, None
            if overlapped:
                await cancel_and_wait(*overlapped.staged.values())

    async def _compute_and_push(self, step: int, assigned: AssignedWindow) -> None:
        (window, ranges), started = assigned, self._now()
        if self._sums_step != step:
            await self._recycle_sums()
            self._sums_step = step
        needed = self._subtrees(ranges, window.microbatches)
        missing = [subtree for subtree in needed if subtree not in self._sums]
        self._to_compute = sum(map(len, missing))
        for subtree in missing:
            total = await self._sum(window, step, subtree, needed, ())
            self._sums[subtree] = await self._encoded(total)
        if self._ranges(step) != ranges:
            return
        await self._push(window, step, [self._sums[subtree] for subtree in needed])
        self._meter.record_step(self._now() - started, self._now())
        if self._ranges(step) in (ranges, ()):
            self._step = step + 1

    def _info(
        self, window: Window, step: int, index: int, on_device: Span | None = None
    ) -> MicrobatchInfo:
        examples, assigned = len(window.minibatch(step)), tuple(self._ranges(step))
        return MicrobatchInfo(
            step, index, window.microbatches, examples, False, assigned, None, on_device
        )

    def _start_ahead(self, step: int, weights: Floats | None) -> None:
        """Start this worker's first microbatch of ``step`` during the push of the previous step.

        With sparse tables, the compute thread reads the microbatch's row ids. If the transfers can
        overlap with the computation, it computes the microbatch as the push fills ``weights``.
        """
        self._drop_ahead()
        window, ranges = next(one for one in self._plan.windows if one[0].step <= step < one[0].end)
        first = self._subtrees(ranges, window.microbatches)[0]
        while len(first) > self.thread.max_subtree:  # as `_sum` descends
            first = children(first)[0]
        info = self._info(window, step, first.start, first if len(first) > 1 else None)
        span = window.microbatch(step, first.start)
        if self.spec.table.rows:
            self.thread.plan_ahead(Examples("train", window.epoch, span, step, info))
        elif self._overlapped is not None and self.thread.overlaps:
            overlap, out = Overlap(self.table, has_weights=False), self._acquire()
            overlapping = info._replace(transfers=overlap)
            train = self.thread.train(weights, window.epoch, span, [], step, out, None, overlapping)
            self._ahead = _Ahead(window, info, overlap, out, asyncio.create_task(train))
            self._overlapped.on_weights = overlap.on_weights

    def _drop_ahead(self) -> None:
        """Abandon the microbatch that was started ahead. It ends before any later computation."""
        if self._ahead is not None:
            (_, _, overlap, out, result), self._ahead = self._ahead, None
            overlap.on_weights(None)
            if not result.cancel() and not result.cancelled():
                result.exception()
            self._free_buffers.append(out)
            self.prefetcher.upload_again()

    async def _encoded(self, total: PartialSum) -> PartialSum:
        """Return a gradient sum with its compressed form attached, if the table uses compression.

        The sum is compressed only once, so that every retry of the push sends the same bytes.
        """
        if self.spec.table.compression is None:
            return total
        started = self._now()
        # In the short last step of an epoch, a sum may have no examples. It stays zero.
        encode = partial(self.table.encode, total.values, feedback=total.examples > 0)
        encoded = await self.thread.run(encode)
        self.reporter.pending.record_time(network=self._now() - started)
        return total._replace(encoded=cast(Encoded, encoded))

    def _subtrees(self, ranges: Sequence[tuple[int, int]], microbatches: int) -> list[Span]:
        if self.spec.table.combine == "mean":  # the shards weight each microbatch, in float64
            return [Span(i, i + 1) for start, stop in ranges for i in range(start, stop)]
        return [
            tree for start, stop in ranges for tree in subtrees(Span(start, stop), microbatches)
        ]

    async def _pull(self, step: int) -> None:
        """Pull the weights of a step, or learn that the step is already committed."""
        is_partial, self._partly_pulled = self._partly_pulled == step, -1
        buffer, started = self.prefetcher.back_buffer(clear=not is_partial), self._now()
        pull = self.table.pull_into(
            buffer,
            step=step,
            timeout=self.spec.timeout,
            uncommitted=True,
            approximate=True,
            slices=np.flatnonzero(buffer.steps != step).tolist() if is_partial else None,
        )
        (after, version), self._provisional = self._provisional, (-1, 0)
        may_be_undone = after == step and self._committed < step
        pulling = self.table.router.unless(
            lambda entry: may_be_undone and entry.chain_version != version, pull
        )
        try:
            if not await self._unless_interrupted(pulling):
                # A failover may have undone an earlier step that had an early reply. These weights
                # then never come, and no push reveals why.
                if not self.spec.uses_solver:
                    self._step = self._floor(self._plan)
                return
        finally:
            network = min(self._meter.transfer, seconds := self._now() - started)
            self.reporter.pending.record_time(network=network, waiting=seconds - network)
        if not is_partial:  # or the pull says nothing about the other slices
            self._committed = max(self._committed, buffer.committed)
        if buffer.is_at_step(step):
            self.prefetcher.swap(step)
        elif self._floor(self._plan) <= step:  # the shards moved on; the next reply will say so
            await asyncio.sleep(MIN_RETRY_DELAY)

    async def _sum(
        self,
        window: Window,
        step: int,
        subtree: Span,
        pushed: list[Span],
        lefts: tuple[Floats, ...],
        on_device: Span | None = None,
    ) -> PartialSum:
        """Compute the microbatches of a subtree, and add them in the order of the reduction tree.

        The fixed order makes the sum independent of how the microbatches are divided among the workers.
        ``pushed`` lists all subtrees of the step's push. If ``subtree`` ends one of them, ``lefts`` are
        the sums that its own sum is going to be added to, in that order.

        ``on_device`` is the enclosing subtree that a `SummingCompute` adds up, if there is one. The
        returned sum then has valid dense values only if it ends that subtree, and they are the total.
        """
        if len(subtree) > 1:
            first, second = children(subtree)
            if len(subtree) <= self.thread.max_subtree:
                on_device = on_device or subtree
                left = await self._sum(window, step, first, pushed, (), on_device)
                self._free_buffers.append(left.values)
                right = await self._sum(window, step, second, pushed, lefts, on_device)
                return _merged(subtree, left, right)._replace(values=right.values, norm=right.norm)
            left = await self._sum(window, step, first, pushed, ())
            right = await self._sum(window, step, second, pushed, (left.values, *lefts))
            started = self._now()
            if left.values.size > MAX_INLINE_ADD:
                finite = await self.thread.run(_add, left.values, right.values)
            else:
                finite = _add(left.values, right.values)
            self.reporter.pending.record_time(compute=self._now() - started)
            if not finite:
                raise NonFinite(
                    f"step {step} of table {self.table.name!r} overflowed although each "
                    "microbatch was finite"
                )
            self._free_buffers.append(right.values)
            return _merged(subtree, left, right)
        if not self._ranges(step):  # other workers have taken over
            await self._release_buffers()
            raise _Interrupted
        index, overlapped = subtree.start, self._overlapped
        self._to_compute -= 1
        info = self._info(window, step, index, on_device)
        ahead = self._adopt_ahead(window, info)
        out, overlap = (ahead.out, ahead.overlap) if ahead else (self._acquire(), None)
        async with contextlib.AsyncExitStack() as stack:
            if overlapped is not None and self.thread.overlaps and not self._to_compute:
                overlap = overlap or Overlap(self.table, has_weights=True)
                summands = [
                    [self._sums[s].values] if s in self._sums else [out, *lefts]
                    for s in sorted(pushed, key=lambda span: span.start)  # as the push lists them
                ]
                rank = min(span.start for span in pushed) // sum(map(len, pushed))  # an estimate
                staging = overlap.staging(step, summands, rank, overlapped.staged)
                await stack.enter_async_context(staging)
            result, rows, seconds = await (
                self._finish_ahead(ahead)
                if ahead is not None
                else self._compute_microbatch(window, info, out, overlap)
            )
        computed = self._now()
        result = await self.thread.verified(result, out)
        self.reporter.pending.record_time(compute=seconds + self._now() - computed)
        if self.spec.uses_solver and not result.finite:
            out[:] = 0  # the line search overshot and will backtrack
            result = StepResult(result.examples, {"loss": OVERFLOW_LOSS})
        since = index if on_device is None else on_device.start
        which = f"microbatch {index}" if since == index else f"microbatches {since} to {index}"
        if not self.thread.check_finite(result, f"{which} of step {step}"):
            raise _NotFinite
        done = MicrobatchDone(step, index, result.examples, dict(result.sums), result.weight)
        self.reporter.pending.microbatches.append(done)
        return PartialSum(subtree, result.examples, out, result.weight, rows, norm=result.norm)

    def _adopt_ahead(self, window: Window, info: MicrobatchInfo) -> _Ahead | None:
        """Take over the microbatch that was started ahead if it is the one to compute, or drop it."""
        if (ahead := self._ahead) is None:
            return None
        if (ahead.window, ahead.info) != (window, info) or ahead.overlap.abandoned:
            self._drop_ahead()
            return None
        self._ahead = None
        self.prefetcher.weights()  # the device has them
        return ahead

    async def _finish_ahead(self, ahead: _Ahead) -> tuple[StepResult, Rows, float]:
        """Wait for a microbatch that was started ahead, and return what `_compute_microbatch` does."""
        window, info, adopted = ahead.window, ahead.info, self._now()
        examples = len(window.microbatch(info.step, info.microbatch))
        self._meter.start_microbatch(examples, self._to_compute, adopted - ahead.overlap.computed)
        result, rows = await ahead.result
        self._meter.end_microbatch(self._now(), typical=self._is_typical(window, info))
        return result, rows, self._now() - adopted

    def _is_typical(self, window: Window, info: MicrobatchInfo) -> bool:
        return info.examples == min(window.stride, self.spec.examples)

    async def _compute_microbatch(
        self, window: Window, info: MicrobatchInfo, out: Floats, overlap: Overlap | None = None
    ) -> tuple[StepResult, Rows, float]:
        """Compute a microbatch into ``out``; return its result, its rows and the seconds it took."""
        step, discarded = info.step, info.discarded
        span = window.microbatch(step, info.microbatch)
        info = info._replace(transfers=overlap) if overlap is not None else info
        # The last step of an epoch has fewer local steps rather than smaller ones.
        batches = span.split(-(-info.examples * self.spec.local_steps // window.stride))
        started, call = self._now(), None
        self._meter.start_microbatch(len(span), self._to_compute, started)
        try:
            if self.spec.table.rows:
                at = None if discarded else step
                call = await self.thread.pull_rows(Examples("train", window.epoch, span, at, info))
            pulled, weights = self._now() - started if call else 0.0, self.prefetcher.weights()
            result, rows = await self.thread.train(
                weights, window.epoch, span, batches, step, out, window.learning_rate, info, call
            )
        except (ParamserverError, StepPassed):
            if self.spec.table.rows:  # the step starts over, in new buffers
                await self._release_buffers()
            raise
        if pulled and not discarded:
            self.reporter.pending.record_time(network=pulled)
        typical = self._is_typical(window, info)
        return result, rows, self._meter.end_microbatch(self._now(), typical=typical) - pulled

    async def _push(self, window: Window, step: int, sums: list[PartialSum]) -> None:
        """Push a step's sums, and wait for the next step's weights.

        The push asks for an early reply only if this worker will push the next step too. If a failover
        undoes the step after an early reply, the shards reject that next push, and so the worker
        notices.
        """
        early = bool(self._ranges(step + 1)) and not self._leaving
        if early:
            self._last_early = max(self._last_early, step)
            self._provisional = step + 1, self.table.router.entry.chain_version
        is_compressed, overlapped = self.spec.table.compression is not None, self._overlapped
        pulls = self.spec.uses_solver or (is_compressed and overlapped is None)
        into = None if pulls else self.prefetcher.back_buffer()
        if early:
            self._start_ahead(step + 1, into.weights if into is not None else None)
        push = self.table.push_sums(
            sums,
            step=step,
            microbatches=window.microbatches,
            into=into,
            early=early,
            learning_rate=self.spec.shard_rate(window.learning_rate),
            overlapped=overlapped,
        )
        started = self._now()
        tainted, self._buffers_in_flight, self._pushing = self._buffers_in_flight, True, True
        try:
            outcome = await self._unless_interrupted(push)
        except BaseException as error:
            self._drop_ahead()
            self.reporter.pending.count_pushes(refused=isinstance(error, NonFinite))
            self.reporter.pending.record_time(waiting=self._now() - started)
            raise
        finally:
            self._pushing = False
        self._buffers_in_flight, self.error = tainted, None
        self._committed = max(self._committed, outcome.committed)
        pending, now = self.reporter.pending, self._now()
        pending.count_pushes(duplicate=outcome.duplicate)
        compute = min(self._ahead.overlap.computed, now - started) if self._ahead else 0.0
        network = max(now - started - compute - outcome.held, 0.0)
        waiting = max(now - started - compute - network, 0.0)
        pending.record_time(compute=compute, network=network, waiting=waiting)
        # The time behind the computation counts too, or a calibrating worker's link would seem slower.
        transfer = max(now - started - outcome.held, 0.0) / (len(sums) + (into is not None))
        self._meter.record_transfer(transfer, now, remote=overlapped is not None)
        if into is not None and into.is_at_step(step + 1):
            self.prefetcher.swap(step + 1)
        elif into is not None:
            self._partly_pulled = step + 1 if is_compressed else -1
            self._drop_ahead()

    # Buffers

    def _acquire(self) -> Floats:
        if self._free_buffers:
            return self._free_buffers.pop()
        return (ARENA.allocate if self.table.shares_sums else aligned)(self.spec.table.size)

    async def _recycle_sums(self) -> None:
        """Free the buffers of the previous step's sums for reuse.

        If a push was abandoned, it may still read those buffers, so they are dropped instead. The same
        holds if a shard still refers to one, and froze before the push went to its successor.
        """
        if self._buffers_in_flight or any(
            is_referenced(item.values) for item in self._sums.values()
        ):
            await self._release_buffers()
        self._free_buffers += [item.values for item in self._sums.values()]
        self._sums.clear()

    async def _release_buffers(self) -> None:
        """Drop the sums in progress, and let the device unmap their buffers."""
        self._sums.clear()
        self._buffers_in_flight = False
        self.prefetcher.upload_again()
        self.thread.drop_ahead()
        self._drop_ahead()
        # This counts as an empty microbatch. Otherwise the scheduler would think that a worker whose
        # device hangs here is only waiting for the others.
        self._meter.start_microbatch(0, 0, self._now())
        await self.thread.run(self.thread.compute.release_buffers)
        self._meter.end_microbatch(self._now(), typical=False)


def _merged(subtree: Span, left: PartialSum, right: PartialSum) -> PartialSum:
    """Combine the partial gradient sums of two sibling nodes of the reduction tree.

    This function does not add the dense values: the result has those of ``left``.
    """
    weight = None
    if left.weight is not None or right.weight is not None:
        first, second = (s.examples if s.weight is None else s.weight for s in (left, right))
        weight = first + second
    rows = tuple(map(add_blocks, left.rows, right.rows))
    norm = None if left.norm is None or right.norm is None else left.norm + right.norm
    return PartialSum(subtree, left.examples + right.examples, left.values, weight, rows, norm=norm)


def _add(total: Floats, addend: Floats) -> bool:
    """Add in place; return False if the sum overflows."""
    try:
        with np.errstate(all="ignore", over="raise"):
            np.add(total, addend, out=total)
    except FloatingPointError:
        return False
    return True
