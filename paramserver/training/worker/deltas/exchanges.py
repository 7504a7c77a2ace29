"""Runs a worker's exchanges in the background, while it takes local steps.

An exchange copies a fragment from the device, checks and pushes its delta, pulls the fragment, and
rebases the device's weights onto it. The copy and the rebase go through the compute thread, which runs
its calls in order. So the loop need not wait for either: they happen between two calls of the device.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from paramserver.base import Notifier, aligned, precise_clock, thread_clock
from paramserver.client import DeltaExchange, Distances, DriftControl, Fragment, PreparedDelta
from paramserver.errors import NonFinite
from paramserver.scheduler.messages import DriftReport
from paramserver.training.worker.deltas.assignments import Assignments, Sent
from paramserver.training.worker.deltas.checks import DeltaChecks
from paramserver.training.worker.deltas.spacing import Spacing
from paramserver.training.worker.trainer import Trainer
from paramserver_kernels.engine.magnitude import euclidean_norm

T = TypeVar("T")


class FragmentSnapshot(NamedTuple):
    """A fragment of the worker's weights, as of the start of its exchange.

    Attributes:
        fragment: The fragment.
        steps: The local steps in its delta.
        copied: Completes once `DeltaExchange.sent` has the weights.
    """

    fragment: Fragment
    steps: list[Sent]
    copied: Awaitable[None]


@dataclass(eq=False, repr=False)
class Exchanges:
    """The exchanges of one task.

    Args:
        trainer: The worker's components.
        exchange: Does the arithmetic and the requests.
        work: The task's examples.
        spacing: Counts the exchanges, and chooses the number of fragments.
        checks: Checks each delta before its push.
        control: Gets the measurements of the drift.
        timeout: Returns the seconds for which a request is retried.
    """

    trainer: Trainer
    exchange: DeltaExchange
    work: Assignments
    spacing: Spacing
    checks: DeltaChecks
    control: DriftControl
    timeout: Callable[[], float]

    def __post_init__(self) -> None:
        self._first_plan = self.work.plan
        self._now = precise_clock()
        self._cpu_time = thread_clock()
        self._weights = aligned(self.trainer.spec.table.size)
        self._pushing = 0
        self._in_flight: set[int] = set()  # the slices between their snapshot and their rebase
        self._changes = Notifier()
        self._next = self._next_fragment()

    async def pull_model(self) -> None:
        """Pull the whole model, and make it the worker's weights."""
        thread = self.trainer.thread
        if (wait_for_permit := self.trainer.prefetcher.wait_for_permit) is not None:
            await wait_for_permit(self._first_plan.step)
        whole = self.exchange.whole
        weights = self.exchange.base.weights
        await self._pull(whole)
        await thread.run(thread.local.write_weights, 0, weights)
        if self.control.norm is None:
            self.control.norm = await thread.run(euclidean_norm, weights[whole.trainable])
        if self.exchange.is_unmeasured(whole):  # a task may be shorter than a cycle
            self._record(await thread.run(self.exchange.measure, whole))

    def is_ready(self) -> bool:
        """Return True if the next fragment's exchange can start."""
        has_room = self._pushing < self.spacing.max_pushes
        return has_room and self._in_flight.isdisjoint(self._next.slices)

    async def wait_until_ready(self) -> None:
        """Wait until `is_ready`."""
        await self._until(self.is_ready)

    def start_next(self, group: asyncio.TaskGroup) -> None:
        """Start the next fragment's exchange, as a task of ``group``."""
        spacing = self.spacing
        starts_cycle = spacing.turn == 0
        snapshot = self._snapshot(self._next, starts_cycle=starts_cycle)
        cycle = self._first_plan.step + spacing.cycle if starts_cycle else None
        self._pushing += 1
        self._in_flight.update(snapshot.fragment.slices)
        group.create_task(self._push_and_pull(snapshot, cycle))
        spacing.record_start(self.work.plan.max_steps)
        self._next = self._next_fragment()

    async def finish(self) -> None:
        """Wait for the exchanges in flight, and push the rest of the steps to the whole model."""
        await self._until(lambda: not self._in_flight)
        if self.work.unsent or self.work.unreported:
            await self._push(self._snapshot(self.exchange.whole, starts_cycle=True))

    def _next_fragment(self) -> Fragment:
        """Return the fragment whose turn it is. Workers start their cycles at different fragments."""
        plan = self._first_plan
        fragments = Fragment.split(self.trainer.spec.table, self.spacing.fragments)
        first = plan.rank * len(fragments) // plan.workers
        return fragments[(first + self.spacing.turn) % len(fragments)]

    def _snapshot(self, fragment: Fragment, *, starts_cycle: bool) -> FragmentSnapshot:
        """Start to copy a fragment from the device, before the next step."""
        copied = self.trainer.thread.run(self._timed, self._read, fragment)
        return FragmentSnapshot(
            fragment, self.work.send(fragment.slices, starts_cycle=starts_cycle), copied
        )

    async def _push_and_pull(self, snapshot: FragmentSnapshot, new_cycle: int | None) -> None:
        """Exchange a fragment. In SSP, the first exchange of a ``new_cycle`` needs a permit."""
        fragment = snapshot.fragment
        wait_for_permit = self.trainer.prefetcher.wait_for_permit
        if wait_for_permit is not None and new_cycle is not None:
            await self.work.report_step(new_cycle)
            await wait_for_permit(new_cycle)
        started = self._now()
        await self._push(snapshot)
        self._pushing -= 1
        self._changes.notify()
        await self._pull(fragment)
        self.spacing.record_exchange(len(fragment.slices), self._now() - started)
        rebased = self.trainer.thread.run(self._timed, self._rebase, fragment)
        self._in_flight.difference_update(fragment.slices)
        self._changes.notify()
        self._record(await rebased)

    def _record(self, distances: Distances) -> None:
        """Adjust the factor on the learning rate, and add it to the next report."""
        control = self.control
        if control.record(distances):
            self.trainer.reporter.pending.drift = DriftReport(control.drift or 0.0, control.factor)

    async def _prepare(self, snapshot: FragmentSnapshot) -> tuple[PreparedDelta, int]:
        """Compute a fragment's delta on another thread, check it, and return it with its steps."""
        fragment = snapshot.fragment
        loop = asyncio.get_running_loop()
        with self.trainer.stopwatch.measure("network"):
            await snapshot.copied
            delta = await loop.run_in_executor(None, self._timed, self.exchange.prepare, fragment)
        steps = [one for sent in snapshot.steps for one in sent.steps]
        self.checks.check(delta.norm, steps)
        return delta, sum(one.steps for one in steps)

    async def _push(self, snapshot: FragmentSnapshot) -> None:
        """Push a fragment's delta, and report the examples that all slices have now received."""
        trainer = self.trainer
        work = self.work
        fragment = snapshot.fragment
        delta, steps = await self._prepare(snapshot)
        length = self.spacing.length_of(steps)
        try:
            with trainer.stopwatch.measure("network"):
                outcome = await self.exchange.push(
                    delta, self.timeout(), workers=work.plan.workers, length=length
                )
        except NonFinite:
            trainer.reporter.pending.count_pushes(refused=1)
            raise
        pending = trainer.reporter.pending
        pending.pushed(outcome)
        done = work.acknowledge(snapshot.steps, fragment.slices)
        if any(sent.starts_cycle for sent in done):
            pending.cycles += 1
            pending.cycle_steps = 0 if fragment is self.exchange.whole else steps
        if work.report(done, trainer.table.router.entry.chain_version):
            self.checks.record_pushed()

    async def _pull(self, fragment: Fragment) -> None:
        with self.trainer.stopwatch.measure("network"):
            await self.exchange.pull(fragment, self.timeout())

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for an exchange that meets a ``condition``.

        Each request of an exchange has its own deadline, whose error cancels this wait.
        """
        while not await self._changes.until(condition, self.trainer.spec.timeout):
            pass

    # These methods block, and run on other threads.

    def _read(self, fragment: Fragment) -> None:
        self.trainer.thread.local.read_weights(
            fragment.span.start, self.exchange.sent[fragment.span]
        )

    def _rebase(self, fragment: Fragment) -> Distances:
        local = self.trainer.thread.local
        local.read_weights(fragment.span.start, self._weights[fragment.span])
        distances = self.exchange.rebase(fragment, self._weights)
        local.write_weights(fragment.span.start, self._weights[fragment.span])
        return distances

    def _timed(self, function: Callable[[Fragment], T], fragment: Fragment) -> T:
        started = self._cpu_time()
        result = function(fragment)
        self.spacing.record_work(self._cpu_time() - started)
        return result
