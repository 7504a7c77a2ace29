"""Runs a worker's exchanges in the background, while it takes local steps.

An exchange copies a fragment from the device, checks and pushes its delta, and rebases the device's
weights onto the news. The copy and the rebase go through the compute thread, which runs
its calls in order. So the loop need not wait for either: they happen between two calls of the device.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from paramserver.base import Notifier, aligned, call_in_thread, precise_clock, thread_clock
from paramserver.client import (
    DeltaExchange,
    Distances,
    DriftControl,
    Fragment,
    PreparedDelta,
    Spacing,
)
from paramserver.errors import NonFinite
from paramserver.scheduler.messages import DriftReport
from paramserver.worker.deltas.assignments import Assignments, Sent
from paramserver.worker.deltas.checks import DeltaChecks
from paramserver.worker.trainer import Trainer
from paramserver_kernels.engine.magnitude import euclidean_norm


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
        self._awaits_permit = False
        self._changes = Notifier()

    async def pull_model(self) -> None:
        """Pull the whole model, and make it the worker's weights."""
        thread = self.trainer.thread
        if (wait_for_permit := self.trainer.prefetcher.wait_for_permit) is not None:
            await wait_for_permit(self._first_plan.step)
        if self.control.norm is None:
            await self._compute_initial_weights()
        whole = self.exchange.whole
        weights = self.exchange.base.weights
        with self.trainer.stopwatch.measure("network"):
            while self.spacing.wants_probe:
                self.spacing.record_probe(await self.exchange.probe(self.timeout()))
            await self.exchange.pull(self.timeout())
        await thread.run(thread.local.write_weights, 0, weights)
        if self.control.norm is None:
            self.control.norm = await thread.run(euclidean_norm, weights[whole.trainable])
        if self.exchange.is_unmeasured(whole):  # a task may be shorter than a cycle
            self._record(await thread.run(self.exchange.measure, whole))

    async def _compute_initial_weights(self) -> None:
        """At the start of a new run, compute the weights, so that the first pull is compressed too."""
        spec = self.trainer.spec
        table = self.trainer.table
        thread = self.trainer.thread
        is_new = not (spec.resumed or self._first_plan.step)
        if is_new and table.shadows is not None and table.has_remote_replica:
            weights = await thread.run(thread.compute.initial_weights, spec.seed)
            await thread.run(table.shadows.assume, weights)

    def is_ready(self) -> bool:
        """Return True if the next fragment's exchange can start."""
        return self.spacing.has_room and not self._awaits_permit

    async def wait_until_ready(self) -> None:
        """Wait until `is_ready`."""
        await self._until(self.is_ready)

    def start_next(self, group: asyncio.TaskGroup) -> None:
        """Start the next fragment's exchange, as a task of ``group``."""
        spacing = self.spacing
        starts_cycle = spacing.starts_cycle
        snapshot = self._snapshot(spacing.next_fragment, starts_cycle=starts_cycle)
        self._awaits_permit = starts_cycle and self.trainer.prefetcher.wait_for_permit is not None
        cycle = self._first_plan.step + spacing.cycle if self._awaits_permit else None
        group.create_task(self._exchange(snapshot, cycle))
        spacing.record_start(self.work.plan.max_steps)

    async def finish(self) -> None:
        """Wait for the exchanges in flight, and push the rest of the steps to the whole model."""
        await self._until(lambda: not self.spacing.in_flight)
        if self.work.unsent or self.work.unreported:
            await self._push(self._snapshot(self.exchange.whole, starts_cycle=True))

    def _snapshot(self, fragment: Fragment, *, starts_cycle: bool) -> FragmentSnapshot:
        """Start to copy a fragment from the device, before the next step."""
        copied = self.trainer.thread.run(self._timed, self._read, fragment)
        return FragmentSnapshot(
            fragment, self.work.send(fragment.slices, starts_cycle=starts_cycle), copied
        )

    async def _exchange(self, snapshot: FragmentSnapshot, new_cycle: int | None) -> None:
        """Exchange a fragment. In SSP, a ``new_cycle`` needs a permit, which later ones await too."""
        fragment = snapshot.fragment
        wait_for_permit = self.trainer.prefetcher.wait_for_permit
        if wait_for_permit is not None and new_cycle is not None:
            await self.work.report_step(new_cycle)
            await wait_for_permit(new_cycle)
            self._awaits_permit = False
            self._changes.notify()
        started = self._now()
        await self._push(snapshot)
        self.spacing.record_exchange(fragment, self._now() - started)
        rebased = self.trainer.thread.run(self._timed, self._rebase, fragment)
        self.spacing.in_flight.remove(fragment)
        self._changes.notify()
        self._record(await rebased)

    def _record(self, distances: Distances) -> None:
        """Adjust the factor on the learning rate, and add it to the next report."""
        control = self.control
        if control.record(distances):
            self.trainer.reporter.pending.drift = DriftReport(control.drift or 0.0, control.factor)

    async def _prepare(self, snapshot: FragmentSnapshot) -> tuple[PreparedDelta, int]:
        """Compute a fragment's delta, check it, and return it with its steps."""
        fragment = snapshot.fragment
        with self.trainer.stopwatch.measure("network"):
            await snapshot.copied
            prepare = partial(self._timed, self.exchange.prepare, fragment, stalls=False)
            is_quick = self.exchange.prepares_quickly(fragment)
            delta = prepare() if is_quick else await call_in_thread(prepare)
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
        is_last = fragment is self.exchange.whole
        try:
            with trainer.stopwatch.measure("network"):
                outcome = await self.exchange.push(
                    delta,
                    self.timeout(),
                    workers=work.plan.workers,
                    length=length,
                    wants_news=not is_last,
                )
        except NonFinite:
            trainer.reporter.pending.count_pushes(refused=1)
            raise
        pending = trainer.reporter.pending
        pending.pushed(outcome)
        done = work.acknowledge(snapshot.steps, fragment.slices)
        if any(sent.starts_cycle for sent in done):
            pending.cycles += 1
            pending.cycle_steps = 0 if is_last else steps
        if work.report(done, trainer.table.router.entry.chain_version):
            self.checks.record_pushed()

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for an exchange that meets a ``condition``.

        Each request of an exchange has its own deadline, whose error cancels this wait.
        """
        while not await self._changes.until(condition, self.trainer.spec.timeout):
            pass

    # These methods block, and so run on other threads unless they are quick.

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

    def _timed[T](
        self, function: Callable[[Fragment], T], fragment: Fragment, *, stalls: bool = True
    ) -> T:
        started = self._cpu_time()
        result = function(fragment)
        self.spacing.record_work(self._cpu_time() - started, stalls=stalls)
        return result
