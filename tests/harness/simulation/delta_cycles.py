"""Checks how far a worker that streams deltas gets ahead of its own pushes, and of the others."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

from paramserver.base.identity import PeerId
from paramserver.client.deltas.exchange import Fragment
from paramserver.config.spec.run import TableRunSpec
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import DeltaPlan
from paramserver.scheduler.state.records import Worker
from paramserver.worker.deltas.assignments import Assignments
from paramserver.worker.deltas.exchanges import Exchanges, FragmentSnapshot
from paramserver.worker.deltas.trainer import DeltaTrainer
from paramserver.worker.trainer import Trainer


@dataclass
class Task:
    """The task that a worker is training.

    Attributes:
        work: Its examples.
        first_cycle: The cycle at which the scheduler has let it start.
        pushes: For each slice, the acknowledged pushes.
        received: For each slice, the local steps in those pushes.
        steps: The local steps before the start of its last exchange.
        carried: For each fragment's first slice, the value of ``steps`` at its last exchange.
        unpushed: For each slice, the local steps that only other slices have received.
        in_flight: The fragments that are being pushed, oldest first.
        fragments: The number of fragments in the cycle of its last exchange.
    """

    work: Assignments
    first_cycle: int
    pushes: list[int]
    received: list[int]
    steps: int = 0
    carried: dict[int, int] = field(default_factory=dict)
    unpushed: Counter[int] = field(default_factory=Counter)
    in_flight: list[Fragment] = field(default_factory=list)
    fragments: int = 0

    @property
    def cycle(self) -> int:
        """The number of the cycle that the worker has yet to complete."""
        return self.first_cycle + min(self.pushes)


class CycleChecker:
    """Counts each worker's cycles from its acknowledged pushes, and not from its reports.

    With a number of local steps, no delta may have more. In SSP, no worker may exchange a fragment
    while another with work left is more than the staleness behind it. The push that ends a task gets
    no news, and needs no permit. No step may be reported before every slice has acknowledged it.

    Args:
        spec: The run.
        fail: Aborts the simulation with a message.
        events: Counts the exchanges that were as far ahead as SSP allows, and other rare ones.
    """

    def __init__(
        self, spec: TableRunSpec, fail: Callable[[str], None], events: Counter[str]
    ) -> None:
        self._spec = spec
        self._fail = fail
        self._events = events
        self._tasks: dict[Trainer, Task] = {}
        self._evicted: set[PeerId] = set()

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all tasks, pushes and evictions, for the duration of a ``with`` block."""
        train = DeltaTrainer.train
        pull_model = Exchanges.pull_model
        snapshot_of = Exchanges._snapshot
        push = Exchanges._push
        after_eviction = TableRun._after_eviction

        async def on_train(trainer: DeltaTrainer, plan: DeltaPlan) -> None:
            try:
                await train(trainer, plan)
            finally:
                self._tasks.pop(trainer, None)

        async def on_start(exchanges: Exchanges) -> None:
            work = exchanges.work
            pushes = [0] * exchanges.trainer.spec.table.slices
            self._tasks[exchanges.trainer] = Task(work, work.plan.step, pushes, pushes.copy())
            await pull_model(exchanges)

        def on_snapshot(
            exchanges: Exchanges, fragment: Fragment, *, starts_cycle: bool
        ) -> FragmentSnapshot:
            task = self._tasks[exchanges.trainer]
            self._check_steps(task, fragment, sum(one.steps for one in task.work.unsent))
            fragments = len(exchanges.spacing.fragments)
            if fragment is not exchanges.exchange.whole:
                self._events["changes to more fragments"] += 0 < task.fragments < fragments
                self._events["changes to fewer fragments"] += fragments < task.fragments
                task.fragments = fragments
            return snapshot_of(exchanges, fragment, starts_cycle=starts_cycle)

        async def on_push(exchanges: Exchanges, snapshot: FragmentSnapshot) -> None:
            task = self._tasks[exchanges.trainer]
            fragment = snapshot.fragment
            if self._spec.table.consistency == "ssp" and fragment is not exchanges.exchange.whole:
                self._check_lead(exchanges.trainer)
            if any(set(other.slices) & set(fragment.slices) for other in task.in_flight):
                self._fail(f"a slice of {fragment.slices} is in two pushes at once")
            task.in_flight.append(fragment)
            await push(exchanges, snapshot)
            self._events["pushes acknowledged out of order"] += task.in_flight[0] != fragment
            task.in_flight.remove(fragment)
            for index in fragment.slices:
                task.pushes[index] += 1
                task.received[index] = task.carried[fragment.slices.start]
            unreported = sum(one.steps for sent in task.work.unreported for one in sent.steps)
            if task.steps - unreported > min(task.received):
                self._fail("a worker reports local steps that some slice has not acknowledged")

        def on_eviction(run: TableRun, worker: Worker, *rest: Any) -> None:
            self._evicted.add(worker.id)
            after_eviction(run, worker, *rest)

        with (
            mock.patch.object(DeltaTrainer, "train", on_train),
            mock.patch.multiple(
                Exchanges, pull_model=on_start, _snapshot=on_snapshot, _push=on_push
            ),
            mock.patch.object(TableRun, "_after_eviction", on_eviction),
        ):
            yield

    def _check_steps(self, task: Task, fragment: Fragment, steps: int) -> None:
        """Check the length of a fragment's delta, which is the first to carry some ``steps``."""
        task.steps += steps
        task.carried[fragment.slices.start] = task.steps
        task.unpushed.update(dict.fromkeys(range(len(task.pushes)), steps))
        longest = max(task.unpushed.pop(index) for index in fragment.slices)
        if longest > self._spec.local_steps and not self._spec.auto_local_steps:
            self._fail(f"a delta has {longest} local steps, and not {self._spec.local_steps}")

    def _check_lead(self, trainer: Trainer) -> None:
        """Compare a worker that is about to push with the others in its attempt of the run."""
        me = trainer.reporter.me
        for other, task in self._tasks.items():
            work = task.work
            is_peer = other is not trainer and other.spec.attempt == trainer.spec.attempt
            has_work = work.ranges or work.unsent or work.unreported
            if is_peer and has_work and not {me, other.reporter.me} & self._evicted:
                lead = self._tasks[trainer].cycle - task.cycle
                self._events["exchanges at the staleness bound"] += lead == self._spec.staleness
                if lead > self._spec.staleness:
                    self._fail(f"{me} is {lead} cycles ahead of {other.reporter.me}")
