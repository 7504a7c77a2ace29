"""Benchmarks the scheduler's CPU time per worker report, for different numbers of workers.

In the ``step`` cases (BSP), a report covers one step, as it does when steps are slow; the time
includes the worker's share of closing the step and assigning another. In the ``assignment`` cases
(ASP), a report completes an assignment of one minibatch, and the worker gets the next.
"""

from __future__ import annotations

import time
from collections import Counter, deque

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import MAX_EPOCHS, TableRunSpec
from paramserver.config.spec.table import TableSpec
from paramserver.scheduler.machine.instructions import Assign
from paramserver.scheduler.machine.kinds import TABLE_MACHINE
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    InitWeights,
    MicrobatchDone,
    PushCounts,
    RangeDone,
    Report,
    Speed,
    StepPlan,
    StepProgress,
    TrainRange,
    VersionStaleness,
    Work,
)
from scripts.benchmarks.harness.comparison import Budget, Contender, compare
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite

BUDGET = 20e-6
"""Target CPU seconds per worker and BSP step, and per ASP assignment."""
WORKERS = 2, 32, 256, 1024
BATCH = 16
"""Examples per microbatch, and per assignment."""
WORK_ITEMS_PER_WORKER = 8
"""Microbatches or assignments per worker and epoch; few enough that each is one minibatch."""
REPORTS = 8192
QUICK_REPORTS = 2048
"""Reports per round: a whole number of steps, and of epochs except at the largest worker count."""


class SchedulerWorkload(Contender):
    """A `Contender` that times how long the scheduler takes to handle worker reports.

    The reports are recorded once. Each round replays them into a new scheduler state, so only the
    scheduler is timed.
    """

    def __init__(self, *, quick: bool) -> None:
        self._count = QUICK_REPORTS if quick else REPORTS

    async def prepare(self, case: Case) -> Prepared:
        """Record the workers' reports and warm up."""
        workers = case.params["workers"]
        bsp = case.params["bsp"]
        table = TableSpec(size=1, consistency="bsp", microbatches=workers)
        self._spec = TableRunSpec(
            name="run",
            min_in_use=1024,
            table=table if bsp else TableSpec(size=1, consistency="asp"),
            examples=WORK_ITEMS_PER_WORKER * BATCH * workers,
            batch_size=BATCH * workers if bsp else BATCH,
            epochs=MAX_EPOCHS,
        )
        reports = record_reports(self._spec, workers, self._count)
        self._setup_reports = reports[: -self._count]
        self._reports = reports[-self._count :]
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the CPU seconds per report; each report completes work and requests more."""
        run = TableRun(self._spec, 0.0)
        for report in self._setup_reports:
            TABLE_MACHINE.handle(run, report, 0.0)
        start = time.thread_time()
        for report in self._reports:
            TABLE_MACHINE.handle(run, report, 0.0)
        return {"seconds": (time.thread_time() - start) / self._count}


def record_reports(spec: TableRunSpec, workers: int, count: int) -> list[Report]:
    """Simulate workers that join, initialize the weights and complete ``count`` work items."""
    run = TableRun(spec, 0.0)
    reports = list[Report]()
    steps = Counter[PeerId]()
    busy = deque[tuple[PeerId, Work | None]](
        (PeerId(f"worker-{n}", 1), None) for n in range(workers)
    )
    while len(reports) < workers + 1 + count:
        peer, work = busy.popleft()
        reports.append(_report(peer, len(reports) + 1, work, steps[peer]))
        steps[peer] += isinstance(work, StepPlan)
        for instruction in TABLE_MACHINE.handle(run, reports[-1], 0.0):
            if isinstance(instruction, Assign):
                busy.append((instruction.worker, instruction.work))
    return reports


def _report(peer: PeerId, number: int, work: Work | None, step: int) -> Report:
    """Return a report that completes an assignment or BSP ``step``, and requests more work."""
    microbatches: list[MicrobatchDone] = []
    ranges: list[RangeDone] = []
    pushes = PushCounts()
    versions = VersionStaleness()
    progress = None
    if isinstance(work, StepPlan):
        index = work.windows[0].ranges[0][0]
        microbatches = [MicrobatchDone(step, index, BATCH, {"loss": 1.0, "accuracy": 1.0})]
        progress = StepProgress(step + 1, step + 1, None)
    elif isinstance(work, TrainRange):
        ranges = [
            RangeDone(
                work.assignment, work.stop, work.stop - work.start, {"loss": 1.0, "accuracy": 1.0}
            )
        ]
        pushes = PushCounts(applied=1)
        versions = VersionStaleness(slices=1)
    return Report(
        run="run",
        worker=peer.name,
        incarnation=peer.incarnation,
        device="",
        data="",
        wants_work=True,
        number=number,
        initialized=isinstance(work, InitWeights),
        microbatches=microbatches,
        progress=progress,
        speed=Speed(0.01, 0.01, 1.0) if progress else None,
        ranges=ranges,
        pushes=pushes,
        versions=versions,
    )


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure a step and an assignment against the budget, for each number of workers."""
    cases = [
        Case(f"{name}/{workers}", "µs", params={"workers": workers, "bsp": name == "step"})
        for name in ("step", "assignment")
        for workers in WORKERS
    ]
    ours = SchedulerWorkload(quick=settings.quick)
    await compare(reporter, SUITE.name, cases, ours, {"budget": Budget(BUDGET)}, settings.rounds)


SUITE = Suite(
    "scheduler",
    "scheduler CPU time per worker and BSP step, and per ASP assignment, vs. a fixed budget",
    ("excludes networking; each report completes work and requests more",),
    run,
)
