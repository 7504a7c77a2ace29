"""Benchmarks the time to the first training step, with cold and warm kernel caches."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from paramserver.errors import NotReady
from scripts.benchmarks.harness.comparison import Budget, compare
from scripts.benchmarks.harness.pinning import pinned_command
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.training_run import RUN_TIMEOUT, log_tail, terminate

BUDGETS = {"cold": 15.0, "warm": 2.0}
"""Target seconds until the first step completes, with cold and warm kernel caches."""
ROUNDS = 5


class Startup:
    """A `Contender` that runs `paramserver train digits` with private kernel caches."""

    description = ""

    def __init__(self, directory: Path, settings: Settings, *, cold: bool) -> None:
        self._directory = directory
        self._settings = settings
        self._cold = cold
        self._caches = {name: directory / name for name in ("XDG_CACHE_HOME", "POCL_CACHE_DIR")}

    async def prepare(self, case: Case) -> Prepared:
        """Populate the kernel caches for the warm case."""
        if not self._cold:
            await self._run()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the seconds from launching the command to the end of the first step.

        The driver polls the run at 10 Hz, so the result can be up to 0.1 s too high.

        Raises:
            NotReady: The command failed or timed out.
        """
        if self._cold:
            for cache in self._caches.values():
                shutil.rmtree(cache, ignore_errors=True)
        return {"seconds": await self._run()}

    async def wait_idle(self) -> None:
        """Do nothing: the command has already exited."""

    async def _run(self) -> float:
        for cache in self._caches.values():
            cache.mkdir(exist_ok=True)
        output = self._directory / f"run-{time.monotonic_ns()}"
        log = output.with_suffix(".log")
        device = f"--set=device.select={self._settings.device}"
        start = time.time()
        with log.open("wb") as errors:
            process = await asyncio.create_subprocess_exec(
                *pinned_command(self._settings.cores, "paramserver", "train", "digits"),
                *("--epochs=1", f"--output={output}", device),
                env=os.environ | {name: str(path) for name, path in self._caches.items()},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=errors,
                start_new_session=True,
            )
        try:
            async with asyncio.timeout(RUN_TIMEOUT):
                await process.wait()
        except TimeoutError:
            raise NotReady(f"paramserver train timed out after {RUN_TIMEOUT:g} s") from None
        finally:
            await terminate(process)
        if process.returncode != 0:
            raise NotReady(
                f"paramserver train exited with code {process.returncode}: {log_tail(log)}"
            )
        events = map(json.loads, (output / "events.jsonl").read_text().splitlines())
        first: float = next(
            event["time"] for event in events if event["kind"] in ("progress", "epoch")
        )
        return first - start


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
    "time to the first step of `paramserver train digits` with two peers, vs. a fixed budget",
    ("cold: empty kernel caches; warm: caches populated by an earlier run",),
    run,
)
