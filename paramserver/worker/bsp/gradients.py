"""Computes the partial sums that a worker pushes in a BSP step, and owns their buffers.

Between hosts, the transfers overlap with the computation; see `paramserver.worker.overlap`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import lru_cache, partial
from typing import NamedTuple, cast

from paramserver.base import Floats, Span, aligned, cancel_and_wait, precise_clock
from paramserver.client import Overlapped, PartialSum
from paramserver.config import OVERFLOW_LOSS, Rows, Window, subtrees
from paramserver.errors import ParamserverError
from paramserver.rpc import ARENA, is_referenced
from paramserver.scheduler.messages import MicrobatchDone
from paramserver.shard import EncodedGradient
from paramserver.training import MicrobatchInfo, StepPassed, StepResult
from paramserver.worker.bsp.machine import Ranges, Share, StepMachine
from paramserver.worker.bsp.summation import Leaf, Summation, leaves_of
from paramserver.worker.compute_thread import MAX_INLINE_SIZE, Measured, SparseExamples
from paramserver.worker.overlap import Overlap
from paramserver.worker.speed import SpeedMeter
from paramserver.worker.trainer import Trainer


class StepAbandoned(Exception):
    """Raised to abandon a step because the plan has changed or the worker is leaving."""


class GradientNotFinite(Exception):
    """Raised to stop training after a non-finite result, which is in the pending report."""


class _Ahead(NamedTuple):
    """A microbatch that started before its weights had all arrived, and the array for its gradient."""

    window: Window
    info: MicrobatchInfo
    overlap: Overlap
    out: Floats
    result: asyncio.Task[tuple[StepResult, Rows]]


class StepGradients:
    """Computes a worker's share of each step. If the share grows, only the new part is computed.

    Args:
        trainer: Has the worker's components.
        machine: Knows the current step and the plan.
        meter: Measures the microbatches.

    Attributes:
        open_pushes: The number of pushes of the current sums that have begun and not succeeded.
    """

    def __init__(self, trainer: Trainer, machine: StepMachine, meter: SpeedMeter) -> None:
        self._spec = trainer.spec
        self._reporter = trainer.reporter
        self._table = trainer.table
        self._prefetcher = trainer.prefetcher
        self._thread = trainer.thread
        self._watch = trainer.watch
        self._machine = machine
        self._meter = meter
        self._now = precise_clock()
        self._sums: dict[Span, PartialSum] = {}  # of step `_step`
        self._step = -1
        self._to_compute = 0
        self._free_buffers: list[Floats] = []
        self._ahead: _Ahead | None = None
        self.open_pushes = 0

    @property
    def has_trained(self) -> bool:
        """True once the worker has begun a step."""
        return self._step >= 0

    async def compute(self, share: Share, overlapped: Overlapped | None) -> list[PartialSum]:
        """Compute the gradients of this worker's microbatches, ``share``, in the current step.

        They are returned as partial sums, for the fewest subtrees that cover those microbatches.

        With ``overlapped``, the sums are staged at their shards during the last microbatch.

        Raises:
            StepAbandoned: Other workers have taken over.
            GradientNotFinite: A microbatch's result is not finite.
            FaultyDevice: See `DeviceWatch.settle`.
            NonFinite: A sum has overflowed.
            StepPassed, ParamserverError: A read of rows failed.
        """
        if self._step != self._machine.step:
            await self._recycle_sums()
            self._step = self._machine.step
        needed = _subtrees(share.ranges, share.window.microbatches)
        missing = [subtree for subtree in needed if subtree not in self._sums]
        self._to_compute = sum(map(len, missing))
        for subtree in missing:
            summation = Summation(self._spec.table_name, self._step)
            for leaf in leaves_of(subtree, self._thread.max_subtree):
                await self._add_microbatch(share.window, leaf, summation, needed, overlapped)
            (total,) = summation.stack
            is_compressed = self._spec.table.compression is not None
            self._sums[subtree] = await self._encoded(total) if is_compressed else total
        return [self._sums[subtree] for subtree in needed]

    async def measure(self, window: Window) -> None:
        """Compute the first microbatch of ``window`` only to measure how long that takes."""
        examples = len(window.minibatch(window.step))
        out = self._acquire()
        self._to_compute = 0
        info = MicrobatchInfo(window.step, 0, window.microbatches, examples, discarded=True)
        await self._compute_microbatch(window, info, out)
        self._free_buffers.append(out)

    # One microbatch

    def _info(self, window: Window, step: int, leaf: Leaf) -> MicrobatchInfo:
        examples = len(window.minibatch(step))
        ranges = self._machine.ranges(step)
        return MicrobatchInfo(
            step,
            leaf.span.start,
            window.microbatches,
            examples,
            False,
            ranges,
            None,
            leaf.on_device,
        )

    async def _add_microbatch(
        self,
        window: Window,
        leaf: Leaf,
        summation: Summation,
        pushed: Sequence[Span],
        overlapped: Overlapped | None,
    ) -> None:
        """Compute a microbatch, and add it to ``summation``, one of the subtrees ``pushed``."""
        info = self._info(window, self._step, leaf)
        if not info.assigned:
            await self._release_buffers()
            raise StepAbandoned
        self._to_compute -= 1
        ahead = self._adopt_ahead(window, info)
        out = ahead.out if ahead else self._acquire()
        overlap = ahead.overlap if ahead else None

        def compute() -> Awaitable[tuple[StepResult, Rows, float]]:
            if ahead is not None:
                return self._finish_ahead(ahead)
            return self._compute_microbatch(window, info, out, overlap)

        if overlapped is not None and self._thread.overlaps and not self._to_compute:
            overlap = overlap or Overlap(self._table, has_weights=True)
            async with self._staging(overlap, overlapped, pushed, [out, *summation.addends(leaf)]):
                result, rows, seconds = await compute()
        else:
            result, rows, seconds = await compute()
        computed = self._now()
        measured = await self._measure(window, leaf, result, rows, out)
        repeat = partial(self._repeat, window, leaf, out, overlapped)
        result, rows, _ = await self._watch.settle(window.epoch, measured, repeat)
        if not result.finite:
            if not self._spec.uses_solver:
                self._thread.check_finite(result, leaf.describe(info.step))
                raise GradientNotFinite
            out[:] = 0  # the line search overshot and will backtrack
            result = StepResult(result.examples, {"loss": OVERFLOW_LOSS})
        self._reporter.pending.microbatches.append(metrics_of(info, result))
        if leaf.completes and out.size > MAX_INLINE_SIZE:
            unused = await self._thread.run(summation.add, leaf, result, out, rows)
        else:
            unused = summation.add(leaf, result, out, rows)
        self._free_buffers += unused
        self._reporter.pending.record_time(compute=seconds + self._now() - computed)

    async def _measure(
        self, window: Window, leaf: Leaf, result: StepResult, rows: Rows, out: Floats
    ) -> Measured:
        """Measure what a microbatch has written to ``out``: its gradient, or the device's sum."""
        summed = leaf.on_device or leaf.span
        if leaf.span.stop < summed.stop and result.finite:
            return Measured(result, rows, 0.0)  # it is checked as a part of that sum
        examples = sum(
            len(window.microbatch(self._step, i)) for i in range(summed.start, summed.stop)
        )
        return await self._thread.measure(result, rows, out, examples)

    async def _repeat(
        self, window: Window, leaf: Leaf, out: Floats, overlapped: Overlapped | None
    ) -> Measured:
        """Compute a microbatch again, after those that the device has added it to."""
        if overlapped is not None:  # the push must not refer to what was sent ahead
            await cancel_and_wait(*overlapped.staged.values())
            overlapped.staged.clear()
        self._prefetcher.upload_again()
        info = self._info(window, self._step, leaf)
        for index in range((leaf.on_device or leaf.span).start, leaf.span.stop):
            again = info._replace(microbatch=index)
            result, rows, _ = await self._compute_microbatch(window, again, out)
        return await self._measure(window, leaf, result, rows, out)

    def _staging(
        self, overlap: Overlap, overlapped: Overlapped, pushed: Sequence[Span], last: list[Floats]
    ) -> AbstractAsyncContextManager[None]:
        """Return a context in which the sums of the subtrees ``pushed`` are sent ahead, slice by slice.

        One subtree is still being computed. Its gradient will be the sum of the arrays ``last``.
        """
        summands = [
            [self._sums[s].values] if s in self._sums else last
            for s in sorted(pushed, key=lambda span: span.start)  # as the push lists them
        ]
        rank = min(span.start for span in pushed) // sum(map(len, pushed))  # an estimate
        return overlap.staging(self._step, summands, rank, overlapped.staged)

    def _is_typical(self, window: Window, info: MicrobatchInfo) -> bool:
        return info.examples == min(window.stride, self._spec.examples)

    async def _compute_microbatch(
        self, window: Window, info: MicrobatchInfo, out: Floats, overlap: Overlap | None = None
    ) -> tuple[StepResult, Rows, float]:
        """Compute a microbatch into ``out``; return its result, its rows and the seconds it took."""
        step = info.step
        discarded = info.discarded
        span = window.microbatch(step, info.microbatch)
        info = info._replace(transfers=overlap) if overlap is not None else info
        # The last step of an epoch has fewer local steps rather than smaller ones.
        local_steps = -(-info.examples * self._spec.local_steps // window.stride)
        batches = span.split(local_steps) if local_steps > 1 else (span,)
        started = self._now()
        call = None
        self._meter.start_microbatch(len(span), self._to_compute, started)
        try:
            if self._spec.table.rows:
                at = None if discarded else step
                call = await self._thread.pull_rows(
                    SparseExamples("train", window.epoch, span, at, info)
                )
            pulled = self._now() - started if call else 0.0
            # Local steps change the device's weights, so each microbatch needs them anew.
            is_delta = self._spec.mode == "delta"
            weights = self._prefetcher.front.weights if is_delta else self._prefetcher.weights()
            result, rows = await self._thread.train(
                weights, window.epoch, span, batches, step, out, window.learning_rate, info, call
            )
        except ParamserverError, StepPassed:
            if self._spec.table.rows:  # the step starts over, in new buffers
                await self._release_buffers()
            raise
        if pulled and not discarded:
            self._reporter.pending.record_time(network=pulled)
        typical = self._is_typical(window, info)
        return result, rows, self._meter.end_microbatch(self._now(), typical=typical) - pulled

    async def _encoded(self, total: PartialSum) -> PartialSum:
        """Return a gradient sum with its compressed form attached.

        The sum is compressed only once, so that every retry of the push sends the same bytes.
        """
        started = self._now()
        # In the short last step of an epoch, a sum may have no examples. It stays zero.
        encode = partial(self._table.encode, total.values, feedback=total.examples > 0)
        encoded = await self._thread.run(encode)
        self._reporter.pending.record_time(network=self._now() - started)
        return total._replace(encoded=cast(EncodedGradient, encoded))

    # The microbatch that starts ahead

    @property
    def seconds_ahead(self) -> float:
        """The seconds for which the device has computed the microbatch that was started ahead."""
        return self._ahead.overlap.computed if self._ahead else 0.0

    def start_ahead(self, step: int, weights: Floats | None, overlapped: Overlapped | None) -> None:
        """Start this worker's first microbatch of ``step`` during the push of the previous step.

        With sparse tables, the compute thread reads the microbatch's row ids. If the transfers can
        overlap with the computation, it computes the microbatch as the push fills ``weights``.
        """
        self.drop_ahead()
        thread = self._thread
        table = self._spec.table
        if not table.rows and (overlapped is None or not thread.overlaps):
            return
        window, ranges, _ = self._machine.share(step)
        first = _subtrees(ranges, window.microbatches)[0]
        info = self._info(window, step, leaves_of(first, thread.max_subtree)[0])
        span = window.microbatch(step, first.start)
        if table.rows:
            thread.plan_ahead(SparseExamples("train", window.epoch, span, step, info))
        elif overlapped is not None:
            overlap = Overlap(self._table, has_weights=False)
            out = self._acquire()
            overlapping = info._replace(transfers=overlap)
            train = thread.train(weights, window.epoch, span, [], step, out, None, overlapping)
            self._ahead = _Ahead(window, info, overlap, out, asyncio.create_task(train))
            overlapped.on_weights = overlap.on_weights

    def drop_ahead(self) -> None:
        """Abandon the microbatch that was started ahead. It ends before any later computation."""
        if self._ahead is not None:
            _, _, overlap, out, result = self._ahead
            self._ahead = None
            overlap.on_weights(None)
            if not result.cancel() and not result.cancelled():
                result.exception()
            self._free_buffers.append(out)
            self._prefetcher.upload_again()

    def _adopt_ahead(self, window: Window, info: MicrobatchInfo) -> _Ahead | None:
        """Return the microbatch that was started ahead if it matches ``info``; otherwise discard it."""
        if (ahead := self._ahead) is None:
            return None
        if (ahead.window, ahead.info) != (window, info) or ahead.overlap.abandoned:
            self.drop_ahead()
            return None
        self._ahead = None
        self._prefetcher.weights()  # the device has them
        return ahead

    async def _finish_ahead(self, ahead: _Ahead) -> tuple[StepResult, Rows, float]:
        """Wait for a microbatch that was started ahead, and return what `_compute_microbatch` does."""
        window = ahead.window
        info = ahead.info
        adopted = self._now()
        examples = len(window.microbatch(info.step, info.microbatch))
        self._meter.start_microbatch(examples, self._to_compute, adopted - ahead.overlap.computed)
        result, rows = await ahead.result
        self._meter.end_microbatch(self._now(), typical=self._is_typical(window, info))
        return result, rows, self._now() - adopted

    # Buffers

    def _acquire(self) -> Floats:
        if self._free_buffers:
            return self._free_buffers.pop()
        size = self._spec.table.size
        return ARENA.allocate(size) if self._table.shares_sums else aligned(size)

    async def _recycle_sums(self) -> None:
        """Free the buffers of the previous step's sums for reuse.

        If a push was abandoned, it may still read those buffers, so they are dropped instead. The same
        holds if a shard still refers to one, and froze before the push went to its successor.
        """
        if self.open_pushes or any(is_referenced(item.values) for item in self._sums.values()):
            await self._release_buffers()
        self._free_buffers += [item.values for item in self._sums.values()]
        self._sums.clear()

    async def _release_buffers(self) -> None:
        """Drop the sums in progress, and let the device unmap their buffers."""
        self._sums.clear()
        self.open_pushes = 0
        self._prefetcher.upload_again()
        self._thread.drop_ahead()
        self.drop_ahead()
        # This counts as an empty microbatch. Otherwise the scheduler would think that a worker whose
        # device hangs here is only waiting for the others.
        self._meter.start_microbatch(0, 0, self._now())
        await self._thread.run(self._thread.compute.release_buffers)
        self._meter.end_microbatch(self._now(), typical=False)


def metrics_of(info: MicrobatchInfo, result: StepResult) -> MicrobatchDone:
    """Return what a worker reports about a microbatch."""
    sums = dict(result.sums)
    return MicrobatchDone(info.step, info.microbatch, result.examples, sums, result.weight)


@lru_cache(maxsize=64)
def _subtrees(ranges: Ranges, microbatches: int) -> Sequence[Span]:
    """Return the subtrees whose sums a worker pushes for its ``ranges`` of a step's microbatches."""
    return [tree for start, stop in ranges for tree in subtrees(Span(start, stop), microbatches)]
