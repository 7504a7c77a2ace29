"""Benchmarks the time to the first training step, with cold and warm kernel caches."""

from __future__ import annotations

import os
import time
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

from scripts.benchmarks.harness.commands import running
from scripts.benchmarks.harness.comparison import Budget, Contender, compare
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import Job
from scripts.benchmarks.suites.steady_run import first_step

BUDGETS = {"cold": 15.0, "warm": 2.0}
"""Target seconds until the first step completes, with cold and warm kernel caches."""
ROUNDS = 5


class Startup(Contender):
    """Runs `paramserver train digits` with private kernel caches in ``directory``."""

    def __init__(self, directory: Path, settings: Settings, *, cold: bool) -> None:
        self._directory = directory
        self._settings = settings
        self._cold = cold

    async def prepare(self, case: Case) -> Prepared:
        """Populate the kernel caches for the warm case."""
        if not self._cold:
            await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the seconds from launching the command to the end of the first step."""
        cache = mkdtemp(dir=self._directory) if self._cold else str(self._directory)
        env = {**os.environ, "XDG_CACHE_HOME": cache, "POCL_CACHE_DIR": cache}
        job = Job("digits", {"device.select": self._settings.device})
        start = time.time()
        async with running(job.command("--epochs=1"), self._settings.cores, env) as run:
            await run.result()
            return {"seconds": await run.until(lambda: first_step(run.events), "train") - start}


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure cold and warm startup against their budgets."""
    async with AsyncExitStack() as stack:
        for name, budget in BUDGETS.items():
            directory = Path(stack.enter_context(TemporaryDirectory(prefix="bench-")))
            ours = Startup(directory, settings, cold=name == "cold")
            rounds = settings.rounds_or(ROUNDS, quick=1)
            case = Case(name, "ms")
            await compare(reporter, SUITE.name, [case], ours, {"budget": Budget(budget)}, rounds)


SUITE = Suite(
    "start",
    "time to the first step of `paramserver train digits`, vs. a fixed budget",
    ("cold: empty kernel caches; warm: caches populated by an earlier run",),
    run,
)
