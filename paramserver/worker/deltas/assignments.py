"""Gets a worker's examples from the scheduler, and reports them once the shards have learned them.

A local step reaches each fragment with that fragment's next exchange. Its examples are therefore done
only after a whole cycle, and the scheduler assigns them again if the worker fails before that. With
four fragments, for example, the steps before exchange 5 are reported when exchange 8 has been pushed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain
from typing import NamedTuple

from paramserver.base import MIN_REPORT_INTERVAL, POLL_INTERVAL, Notifier, Span, report_interval
from paramserver.scheduler import ASSIGNMENT_STEPS
from paramserver.scheduler.messages import DeltaPlan, DeltaProgress, RangeDone
from paramserver.training import LocalSteps, StepResult
from paramserver.worker.reporter import Reporter


class Trained(NamedTuple):
    """The ``result`` of some local ``steps``, which advanced an ``assignment`` to ``position``.

    ``rates`` is the sum of their learning rates.
    """

    assignment: int
    position: int
    steps: int
    result: StepResult
    rates: float


class Sent(NamedTuple):
    """The ``steps`` between the starts of two exchanges, which the ``missing`` slices still lack.

    ``starts_cycle`` is True if the second exchange is the first of its cycle. That cycle is complete
    once no slice is missing.
    """

    steps: list[Trained]
    missing: set[int]
    starts_cycle: bool


class Assignments:
    """The examples of one task, from their assignment until they are reported.

    Args:
        reporter: The client of the scheduler.
        plan: The task.
        slices: The number of slices in the table.

    Attributes:
        plan: The scheduler's latest plan.
        ranges: The examples that remain to be trained, in order.
        unsent: The steps since the last exchange started.
        unreported: The earlier steps that some slice has not received yet, oldest first.
    """

    def __init__(self, reporter: Reporter, plan: DeltaPlan, slices: int) -> None:
        self._slices = slices
        self._reporter = reporter
        self._known = plan.ranges[-1].assignment
        self._step_seconds: float | None = None
        self._changes = Notifier()
        self._report_now = asyncio.Event()
        self.plan = plan
        self.ranges = deque(plan.ranges)
        self.unsent: list[Trained] = []
        self.unreported: deque[Sent] = deque()

    async def has_more(self) -> bool:
        """Wait until there are examples to train on; return False if none will come in this task."""
        await self._until(lambda: bool(self.ranges) or self.plan.drained)
        return bool(self.ranges)

    def next_batches(self, share: int, count: int) -> tuple[int, list[Span]]:
        """Return the epoch and up to ``count`` of the next minibatches, of ``share`` examples each."""
        _, epoch, start, stop = self.ranges[0]
        starts = range(start, stop, share)[:count]
        return epoch, [Span(at, min(at + share, stop)) for at in starts]

    def record(self, steps: LocalSteps, result: StepResult, step_seconds: float | None) -> None:
        """Record that the worker has trained on the result of `next_batches`."""
        work = self.ranges[0]
        position = steps.batches[-1].stop
        rates = sum(step.rate for step in steps.optimizer_steps)
        self.unsent.append(Trained(work.assignment, position, len(steps.batches), result, rates))
        self._step_seconds = step_seconds
        self.ranges[0] = work._replace(start=position)
        if position == work.stop:
            self.ranges.popleft()
            self._report_now.set()

    def send(self, slices: range, *, starts_cycle: bool) -> list[Sent]:
        """Record that an exchange of some ``slices`` starts now, and return the steps in its delta."""
        missing = set(range(self._slices))
        self.unreported.append(Sent(self.unsent, missing, starts_cycle))
        self.unsent = []
        return [sent for sent in self.unreported if not sent.missing.isdisjoint(slices)]

    def acknowledge(self, steps: Sequence[Sent], slices: range) -> list[Sent]:
        """Record that ``slices`` have received some ``steps``, and return those that are now done."""
        for sent in steps:
            sent.missing.difference_update(slices)
        done = []
        while self.unreported and not self.unreported[0].missing:
            done.append(self.unreported.popleft())
        return done

    def report(self, done: Sequence[Sent], chain_version: int) -> bool:
        """Add steps to the next report, with one entry for each range; return True if there are any."""
        last: dict[int, Trained] = {}
        for one in chain.from_iterable(sent.steps for sent in done):
            earlier = last.get(one.assignment)
            total = one.result if earlier is None else earlier.result + one.result
            last[one.assignment] = one._replace(result=total)
        for assignment, position, _, result, _ in last.values():
            entry = RangeDone(assignment, position, result.examples, dict(result.sums))
            self._reporter.pending.range_done(entry, chain_version)
        return bool(last)

    @property
    def unreported_examples(self) -> int:
        """The examples that some slices may have received, but not all."""
        return sum(one.result.examples for sent in self.unreported for one in sent.steps)

    async def report_step(self, step: int) -> None:
        """Report at once, and wait until the scheduler has counted the cycles up to ``step``."""
        self._report_now.set()
        await self._until(lambda: self.plan.step >= step)

    async def keep_reporting(self, lap: Callable[[], None]) -> None:
        """Report until cancelled, calling ``lap`` before each report to update its times.

        Raises:
            ParamserverError: See `Reporter.report_in_background`.
        """
        pause = 0.0
        while True:
            self._report_now.clear()
            lap()
            queued = sum(work.stop - work.start for work in self.ranges)
            wants_more = len(self.ranges) < 2
            progress = DeltaProgress(self._known, queued, wants_more, self._step_seconds)
            self._step_seconds = None
            self._reporter.pending.deltas = progress  # which the report takes at once
            if (plan := await self._reporter.report_in_background()) is None:
                await asyncio.sleep(MIN_REPORT_INTERVAL)  # the next report repeats the failed one
                continue
            assert isinstance(plan, DeltaPlan)
            self.plan = plan
            self.ranges += plan.ranges
            self._known = max([self._known, *(work.assignment for work in plan.ranges)])
            self._changes.notify()
            if progress.step_seconds is not None:  # a report costs as much as an exchange
                pause = min(ASSIGNMENT_STEPS * progress.step_seconds, POLL_INTERVAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(report_interval(plan.workers), pause)):
                    await self._report_now.wait()

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for a plan that meets a ``condition``. A report that times out cancels the wait."""
        while not await self._changes.until(condition, self._reporter.spec.timeout):
            pass
