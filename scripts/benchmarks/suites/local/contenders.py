"""Starts the processes that the suite ``local`` compares, and measures them from outside."""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command, Event, running
from scripts.benchmarks.harness.comparison import Contender
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.harness.timing import Variant
from scripts.benchmarks.suites.jobs import Job, set_options
from scripts.benchmarks.suites.steady_run import (
    Period,
    Periods,
    SteadyRun,
    slope,
    steady_progress,
)

COUNTED_PERIODS = Periods(warmup=Period(1.0, 50), window=Period(10.0, 500))


def _loop_command(module: str, job: Job, **options: Any) -> list[str]:
    """Return the command that runs one of this package's training loops."""
    request = {"recipe": job.recipe, "sets": set_options(job.overrides), "output": OUTPUT}
    return [f"{__package__}.{module}", json.dumps(request | options)]


class BareLoop(SteadyRun):
    """Times `bare_loop` in the same way as a run."""

    def _start(self) -> AbstractAsyncContextManager[Command]:
        environment = environments.for_ours(len(self._cores))
        return running(_loop_command("bare_loop", self._job), self._cores, environment)


class WholeRun(Contender):
    """Times ``paramserver train`` from its start to its exit."""

    def __init__(self, settings: Settings, job: Job) -> None:
        self._cores = settings.cores
        self._job = job.with_keys({"device.select": settings.device})

    async def measure(self) -> dict[str, float]:
        """Return the seconds of one run."""
        start = time.perf_counter()
        async with running(self._job.command(), self._cores) as run:
            await run.result()
            return {"seconds": time.perf_counter() - start}


class TorchScript(Contender):
    """Times `torch_loop` from its import of PyTorch until it has saved the model."""

    def __init__(self, settings: Settings, job: Job) -> None:
        self._cores = settings.cores
        self._job = job
        self._variant: Variant | None = None

    async def prepare(self, case: Case) -> Prepared:
        """Find the fastest number of threads and memory layout, unless they are known."""
        if self._variant is None:
            async with self.start(self._job) as tuning:
                self._variant = Variant(**await tuning.result())
        return Prepared(variant=self._variant.layout, threads=self._variant.threads)

    async def measure(self) -> dict[str, float]:
        """Return the seconds of one run."""
        async with self.start(self._job) as run:
            return await run.result()

    def start(self, job: Job) -> AbstractAsyncContextManager[Command]:
        """Start the script. Before `prepare`, it looks for its fastest variant instead of training."""
        variant = None if self._variant is None else asdict(self._variant)
        command = _loop_command("torch_loop", job, variant=variant, cores=len(self._cores))
        return running(command, self._cores, environments.for_baseline())


class TorchLoop(SteadyRun):
    """Times the steady state of ``script`` in the same way as that of a run."""

    def __init__(self, settings: Settings, job: Job, script: TorchScript) -> None:
        super().__init__(settings, settings.cores, job)
        self._script = script

    async def prepare(self, case: Case) -> Prepared:
        """Tune the script."""
        return await self._script.prepare(case)

    def _start(self) -> AbstractAsyncContextManager[Command]:
        return self._script.start(self._job)


class CountedRun(SteadyRun):
    """Counts the Python calls that a run makes in its steady state, the driver's included."""

    def __init__(self, settings: Settings, job: Job, peers: int) -> None:
        job = job.with_keys({"cluster.peers": peers})
        super().__init__(settings, settings.cores, job, COUNTED_PERIODS)
        self._peers = peers

    async def measure(self) -> dict[str, float]:
        """Return the calls for each peer and step as the round's cost."""
        samples: dict[int, Event] = {}

        def sample() -> list[Event] | None:
            if progress := [event for event in run.events if event["kind"] == "progress"]:
                counts = (path.read_bytes() for path in Path(counters).iterdir())
                calls = sum(int.from_bytes(count, sys.byteorder) for count in counts)
                samples.setdefault(progress[-1]["step"], progress[-1] | {"calls": calls})
            return steady_progress(list(samples.values()), self._periods)

        with TemporaryDirectory(prefix="bench-") as counters:
            hook = str(Path(__file__).with_name("counting"))
            environment = {**os.environ, "PYTHONPATH": hook, "BENCH_CALL_COUNTERS": counters}
            async with running(self._job.command(), self._cores, environment) as run:
                steady = await run.until(sample, "train long enough")
        return {"seconds": slope(steady, "calls", "step") / self._peers}
