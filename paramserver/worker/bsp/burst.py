"""Bursts: many BSP steps in one call of the compute thread, on a peer that trains alone.

If a worker computes every microbatch, and its own peer holds the only replica of the whole table,
nobody needs the weights between two steps. The worker then applies each step itself, in a
`StepTransaction` of its shard, and commits them together. A burst changes only the schedule: the
gradients, their sums and the updates are those of pushed steps, bit for bit.

The event loop stays free during a burst, so the peer reports and serves requests as always.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from paramserver.base import Floats, Span, aligned, precise_clock
from paramserver.client import PartialSum
from paramserver.config import Window
from paramserver.shard import Shard, StepTransaction
from paramserver.training import MicrobatchInfo, StepResult
from paramserver.worker.bsp.gradients import metrics_of
from paramserver.worker.bsp.machine import Share, StepMachine
from paramserver.worker.bsp.summation import Leaf, Summation, leaves_of
from paramserver.worker.speed import SpeedMeter
from paramserver.worker.trainer import Trainer

BURST_SECONDS = 0.15
"""The seconds after which a burst begins no further step.

It is below the report interval, so that each report to the scheduler shows progress.
"""
MAX_STEP_SECONDS = 1.0
"""Steps that take longer than this many seconds are pushed one by one instead of in bursts.

Bursts would not speed them up, and the scheduler tracks the progress of their microbatches.
"""
MAX_BURST_SIZE = 1 << 24
"""The largest table, in elements, for which bursts are worth a second copy with its optimizer state."""
PLANNED_STEPS = 16
"""The number of steps that a burst plans at once.

Planning each step separately is slower, because the kernels displace the planning code from the CPU's
cache.
"""

_Microbatch = tuple[Leaf, Span, MicrobatchInfo]


@dataclass(slots=True)
class Burst:
    """The inputs and results of one burst: BSP steps that a lone peer computes and commits at once.

    The compute thread fills in the results.

    Attributes:
        transaction: Applies the steps.
        shares: The steps that the burst may take.
        started: The time at which it began, in seconds.
        results: The microbatches that it has computed.
        examples: The number of examples in the applied steps.
        update_seconds: The time spent in the optimizer.
        is_finite: False if a result with NaN or infinity has ended the burst.
    """

    transaction: StepTransaction
    shares: Sequence[Share]
    started: float
    results: list[tuple[MicrobatchInfo, StepResult]] = field(default_factory=list)
    examples: int = 0
    update_seconds: float = 0.0
    is_finite: bool = True


class Bursts:
    """Takes a worker's steps in bursts whenever its peer trains alone.

    Args:
        trainer: Has the worker's components.
        machine: Knows the current step and the plan.
        meter: Measures the steps.
        shard: The shard of the worker's own peer, if it has one.
    """

    def __init__(
        self, trainer: Trainer, machine: StepMachine, meter: SpeedMeter, shard: Shard | None
    ) -> None:
        spec = trainer.spec
        table = trainer.spec.table
        is_plain = spec.mode == "gradient" and table.has_dense_steps and table.compression is None
        self._shard = shard if is_plain and table.size <= MAX_BURST_SIZE else None
        self._spec = spec
        self._table_name = spec.table_name
        self._reporter = trainer.reporter
        self._prefetcher = trainer.prefetcher
        self._thread = trainer.thread
        self._machine = machine
        self._meter = meter
        self._now = precise_clock()
        self._previous: StepTransaction | None = None
        self._last_discarded = -1  # the step at which a burst has last been discarded
        self._free_buffers: list[Floats] = []

    @cached_property
    def _weights(self) -> Floats:
        # Only the compute thread touches this array and the buffers, because a burst goes on after its
        # task was cancelled. All bursts use the same arrays, so that a device maps them only once.
        return aligned(self._spec.table.size)

    def begin(self) -> Burst | None:
        """Return a burst that starts with the current step, or None if that step must be pushed."""
        step = self._machine.step
        previous = self._previous
        self._previous = None
        if self._shard is None or step <= self._last_discarded:
            return None
        shares = self._machine.lone_shares()
        if not shares or not 0 < self._meter.step < MAX_STEP_SECONDS:
            return None
        transaction = self._shard.begin_steps(
            self._table_name, self._spec.attempt, self._reporter.me, step, previous
        )
        return None if transaction is None else Burst(transaction, shares, self._now())

    async def take(self, burst: Burst) -> None:
        """Compute and commit a burst. If a gradient fails, the steps before it are still committed.

        Raises:
            NonFinite: A sum has overflowed.
        """
        self._prefetcher.upload_again()
        self._meter.start_microbatch(burst.shares[0].window.stride, 0, burst.started)
        try:
            await self._thread.run(self._compute, burst)
        except Exception:
            self._commit(burst)
            raise
        self._commit(burst)
        if not burst.is_finite:  # the step is repeated without a burst, which finds the cause
            self._last_discarded = burst.transaction.step

    def _commit(self, burst: Burst) -> None:
        """Commit and report a burst's steps, unless the shard refuses them."""
        transaction = burst.transaction
        pending = self._reporter.pending
        now = self._now()
        compute = now - burst.started - burst.update_seconds
        pending.record_time(compute=compute, waiting=burst.update_seconds)
        self._meter.end_burst(transaction.step - self._machine.step, burst.examples, compute, now)
        if not transaction.commit():
            # Pushes repeat these steps. If an update has failed, the shard then reports its error.
            self._last_discarded = transaction.step
            return
        self._previous = transaction
        self._machine.record_committed(transaction.step)
        pending.microbatches += [metrics_of(info, result) for info, result in burst.results]

    # On the compute thread

    def _compute(self, burst: Burst) -> None:
        """Compute and apply a burst's steps, for about `BURST_SECONDS` at most.

        The burst ends early if a result is not finite, or if its transaction asks to be committed.
        """
        transaction = burst.transaction
        deadline = burst.started + BURST_SECONDS
        with transaction.working_in(self._weights):
            for step, window, microbatches in self._steps(burst):
                if (summed := self._sum(burst, step, window.epoch, microbatches)) is None:
                    return
                values, total = summed
                computed = self._now()
                rate = window.learning_rate
                goes_on = transaction.apply(values, total.examples, total.weight, total.norm, rate)
                self._free_buffers.append(values)
                now = self._now()
                burst.examples += total.examples
                burst.update_seconds += now - computed
                if not goes_on or now >= deadline:
                    return

    def _steps(self, burst: Burst) -> Iterator[tuple[int, Window, list[_Microbatch]]]:
        """Yield each remaining step of a burst, with its window and its microbatches."""
        for share in burst.shares:
            leaves = leaves_of(Span(0, share.window.microbatches), self._thread.max_subtree)
            for first in range(burst.transaction.step, share.end, PLANNED_STEPS):
                steps = range(first, min(first + PLANNED_STEPS, share.end))
                yield from [(step, share.window, _plan(share, step, leaves)) for step in steps]

    def _sum(
        self, burst: Burst, step: int, epoch: int, microbatches: Sequence[_Microbatch]
    ) -> tuple[Floats, StepResult | PartialSum] | None:
        """Return a step's gradient and its totals, or None if a microbatch's result is not finite."""
        summation = Summation(self._table_name, step) if len(microbatches) > 1 else None
        free = self._free_buffers
        for leaf, span, info in microbatches:
            out = free.pop() if free else aligned(self._weights.size)
            weights = None if info.microbatch else self._weights
            result = self._thread.gradient(weights, epoch, span, out, info)
            if not result.finite:
                burst.is_finite = False
                return None
            burst.results.append((info, result))
            if summation is not None:
                free += summation.add(leaf, result, out)
        if summation is None:
            return out, result
        (total,) = summation.stack
        return total.values, total


def _plan(share: Share, step: int, leaves: Sequence[Leaf]) -> list[_Microbatch]:
    """Return each microbatch of a step: its place in the sum, its examples and its description."""
    window, ranges, _ = share
    examples = len(window.minibatch(step))
    return [
        (
            leaf,
            window.microbatch(step, index),
            MicrobatchInfo(step, index, len(leaves), examples, False, ranges, None, leaf.on_device),
        )
        for index, leaf in enumerate(leaves)
    ]
