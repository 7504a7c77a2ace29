"""What the scheduler's decisions cost, by the number of workers.

A row is the processor time of one worker's report, from the event to the instructions. In ``step`` the
report brings the worker's microbatch of a step of bsp, and the time has the worker's share of closing the
step, opening the next one and assigning its microbatches. In ``lease`` the report brings the one minibatch of
a lease of asp: the lease ends, and the worker gets the next one.
"""

from __future__ import annotations

import time
from collections import deque

from benchmarks.harness.comparing import compare
from benchmarks.harness.printing import Sheet
from benchmarks.harness.rows import Case, Ready
from benchmarks.harness.suite import Settings, Suite
from benchmarks.suites.start import Budget
from paramserver.base.identity import PeerId
from paramserver.scheduler.commands.instructions import Assign
from paramserver.scheduler.handlers import handle
from paramserver.scheduler.run import Run
from paramserver.spec.run import MAX_EPOCHS, RunSpec
from paramserver.spec.table import TableSpec
from paramserver.wire.messages.scheduler import (
    InitWeights,
    MicrobatchDone,
    Microbatches,
    PushCounts,
    RangeDone,
    Report,
    TrainRange,
    VersionStaleness,
    Work,
)

BUDGET = 20e-6
"""Seconds that a worker may cost in a step (bsp), and a lease (asp)."""
WORKERS = 2, 32, 256, 1024
BATCH = 16
"""Examples of a worker's microbatch, and of a lease."""
EACH = 8
"""Microbatches or leases of a worker in an epoch: with so few, a lease has one minibatch."""
REPORTS = 8192
QUICK_REPORTS = 2048
"""Reports of one turn: whole steps, and whole epochs but for the most workers."""


class Scheduled:
    """Our side: a run that handles the reports of its workers.

    The workers are played once, before the turns. In each turn a new run handles the same reports, so
    the time is the run's alone.
    """

    about = ""

    def __init__(self, *, quick: bool) -> None:
        self._count = QUICK_REPORTS if quick else REPORTS

    async def prepare(self, case: Case) -> Ready:
        """Play the workers, and warm up."""
        workers, bsp = case.given["workers"], case.given["bsp"]
        table = TableSpec(size=1, consistency="bsp", microbatches=workers)
        self._spec = RunSpec(
            name="run",
            table=table if bsp else TableSpec(size=1, consistency="asp"),
            examples=EACH * BATCH * workers,
            batch_size=BATCH * workers if bsp else BATCH,
            epochs=MAX_EPOCHS,
        )
        reports = played(self._spec, workers, self._count)
        self._first, self._reports = reports[: -self._count], reports[-self._count :]
        await self.measure()
        return Ready()

    async def measure(self) -> dict[str, float]:
        """Return the seconds that a run takes for a report that brings work and asks for more."""
        run = Run(self._spec, 0.0)
        for report in self._first:
            handle(run, report, 0.0)
        begun = time.thread_time()
        for report in self._reports:
            handle(run, report, 0.0)
        return {"seconds": (time.thread_time() - begun) / self._count}

    async def rest(self) -> None:
        """Do nothing: no work is left."""


def played(spec: RunSpec, workers: int, count: int) -> list[Report]:
    """Return the reports of workers that join, make the weights, and bring work ``count`` times."""
    run, reports = Run(spec, 0.0), list[Report]()
    busy = deque[tuple[PeerId, Work | None]](
        (PeerId(f"worker-{n}", 1), None) for n in range(workers)
    )
    while len(reports) < workers + 1 + count:
        who, work = busy.popleft()
        reports.append(_report(who, len(reports) + 1, work))
        for one in handle(run, reports[-1], 0.0):
            if isinstance(one, Assign):
                busy.append((one.worker, one.work))
    return reports


def _report(who: PeerId, number: int, work: Work | None) -> Report:
    """Return a worker's report on all of its work, with the question for more."""
    microbatches: list[MicrobatchDone] = []
    ranges: list[RangeDone] = []
    pushes, versions = PushCounts(), VersionStaleness()
    if isinstance(work, Microbatches):
        microbatches = [
            MicrobatchDone(work.step, microbatch, b - a, {"loss": 1.0, "accuracy": 1.0})
            for microbatch, a, b in work.microbatches
        ]
    elif isinstance(work, TrainRange):
        ranges = [
            RangeDone(work.lease, work.stop, work.stop - work.start, {"loss": 1.0, "accuracy": 1.0})
        ]
        pushes, versions = PushCounts(applied=1), VersionStaleness(slices=1)
    return Report(
        run="run",
        worker=who.name,
        incarnation=who.incarnation,
        device="",
        data="",
        wants_work=True,
        number=number,
        initialized=isinstance(work, InitWeights),
        microbatches=microbatches,
        ranges=ranges,
        pushes=pushes,
        versions=versions,
    )


async def run(settings: Settings, sheet: Sheet) -> None:
    """Measure a step and a lease against the budget, for each number of workers."""
    cases = [
        Case(f"{name}/{workers}", "µs", given={"workers": workers, "bsp": name == "step"})
        for name in ("step", "lease")
        for workers in WORKERS
    ]
    ours = Scheduled(quick=settings.quick)
    await compare(sheet, SUITE.name, cases, ours, {"budget": Budget(BUDGET)}, settings.turns)


SUITE = Suite(
    "scheduler",
    "what one worker costs it in a step of bsp, and one lease of asp, by the number of workers",
    ("processor time, without the network; each report brings work and asks for more",),
    run,
)
