"""Counts the frames that all processes of a local cluster send per step of a tiny model."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import aiohttp

from paramserver.errors import NotReady
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.steady_run import (
    EPOCHS,
    POLL_INTERVAL,
    Period,
    Periods,
    kill_run,
)
from scripts.benchmarks.suites.training_run import (
    RUN_TIMEOUT,
    log_tail,
    set_options,
    start_training,
)

PEERS, QUICK_PEERS = 16, 2
BUDGET = 80.0
"""Frames per step, including those that are sent per second, such as reports and probes."""
PERIODS = Periods(warmup=Period(3.0, 20), window=Period(10.0, 100))
HOST = "127.0.0.1"


class Sample(NamedTuple):
    """The steps of a run and the frames that its peers have sent, at a monotonic time."""

    time: float
    steps: int
    frames: int


class Observer:
    """Reads the status documents of a run's peers, whose addresses its driver at ``port`` lists."""

    def __init__(
        self, http: aiohttp.ClientSession, port: int, process: asyncio.subprocess.Process
    ) -> None:
        self._http, self._driver, self._process = http, f"{HOST}:{port}", process

    async def _status(self, address: str) -> Any:
        async with self._http.get(f"http://{address}/status") as response:
            return await response.json()

    async def sample(self) -> Sample:
        """Return the current counts."""
        members = (await self._status(self._driver))["members"].values()
        peers = await asyncio.gather(*(self._status(member["status"]) for member in members))
        steps = max((peer["run"] or {}).get("steps", 0) for peer in peers)
        return Sample(
            time.monotonic(), steps, sum(peer["peer"]["sent"]["frames"] for peer in peers)
        )

    async def sample_after(self, period: Period, start: Sample) -> Sample:
        """Wait until ``period`` has passed since ``start``, and return the counts.

        Raises:
            ChildProcessError: The command has exited.
        """
        while self._process.returncode is None:
            with contextlib.suppress(aiohttp.ClientConnectionError):  # the driver is starting
                steps = ((await self._status(self._driver))["run"] or {}).get("steps", 0)
                if period.covered_by(time.monotonic() - start.time, steps - start.steps):
                    return await self.sample()
            await asyncio.sleep(POLL_INTERVAL)
        raise ChildProcessError


async def count(settings: Settings, peers: int, directory: Path) -> tuple[Sample, Sample]:
    """Train `digits`, and return the counts at the start and at the end of the measurement.

    Raises:
        NotReady: The command failed or timed out.
    """
    with socket.create_server((HOST, 0)) as unused:
        port = unused.getsockname()[1]
    keys = {
        "cluster.peers": peers,
        "train.epochs": EPOCHS,
        "device.select": "numpy",  # the count is the same, and no peer compiles kernels
        "status.port": port,
    }
    log = directory / "log"
    process = await start_training(
        "digits", set_options(keys), settings.pair, directory / "run", log
    )
    periods = PERIODS.under(settings)
    try:
        async with asyncio.timeout(RUN_TIMEOUT), aiohttp.ClientSession() as http:
            observer = Observer(http, port, process)
            first_step = await observer.sample_after(Period(0.0, 1), Sample(0.0, 0, 0))
            start = await observer.sample_after(periods.warmup, first_step)
            return start, await observer.sample_after(periods.window, start)
    except (TimeoutError, ChildProcessError):
        raise NotReady(f"paramserver train digits exited or timed out: {log_tail(log)}") from None
    finally:
        await kill_run(process)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Count the frames per step, once."""
    peers = QUICK_PEERS if settings.quick else PEERS
    case = Case(f"frames/digits-{peers}-peers", "frames/step", target=1.0)
    if not reporter.selects(case):
        return
    with TemporaryDirectory(prefix="bench-") as directory:
        start, end = await count(settings, peers, Path(directory))
    steps = end.steps - start.steps
    frames = (end.frames - start.frames) / steps
    reporter.note(f"frames: counted in {steps} steps, which took {end.time - start.time:.1f} s")
    ratio = BUDGET / frames
    reporter.add(
        Row(
            "scaling",
            case.name,
            frames,
            BUDGET,
            "budget",
            case.unit,
            ratio,
            (ratio,),
            target=case.target,
        )
    )
