"""Runs the script under `paramserver run`, torchrun or torchft, and measures it through its log."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import time
from abc import ABC, abstractmethod
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import mkdtemp
from typing import TypeVar

import psutil

from paramserver.errors import NotReady
from scripts.benchmarks.harness.environments import for_baseline
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.suites.faults import KILL_INTERVAL, ProcessKiller
from scripts.benchmarks.suites.steady_run import (
    POLL_INTERVAL,
    Period,
    Periods,
    kill_run,
    seconds_per_example,
)
from scripts.benchmarks.suites.torch import lighthouse, script
from scripts.benchmarks.suites.torch.progress import UnderKills, advances, under_kills
from scripts.benchmarks.suites.torchrun import start_torchrun
from scripts.benchmarks.suites.training_run import (
    PEERS,
    RUN_TIMEOUT,
    Event,
    log_tail,
    read_events,
    start_module,
)

T = TypeVar("T")

KILLS = 2
"""A round lasts this many intervals, each of which begins with a kill."""
BEFORE_KILLS = Period(2.0, 6)
"""Training with both workers before the first kill."""


@dataclass
class Running:
    """A started run: its directory, and its launchers."""

    directory: Path
    launchers: list[Process] = field(default_factory=list)

    def log(self, index: int = 0) -> Path:
        """Return the file with a launcher's standard error."""
        return self.directory / f"launcher-{index}.log"

    def lines(self) -> list[Event]:
        """Return what the copies of the script have logged so far."""
        return read_events(self.directory)

    def workers(self) -> list[int]:
        """Return the live processes that have computed, oldest first."""
        return [pid for pid in sorted({e["pid"] for e in self.lines()}) if psutil.pid_exists(pid)]

    def together(self) -> list[Event]:
        """Return the lines from the first one of the worker that started last."""
        lines, seen = self.lines(), set()
        for index, line in enumerate(lines):
            seen.add(line["pid"])
            if len(seen) == PEERS:
                return lines[index:]
        return []

    async def until(self, result: Callable[[], T | None]) -> T:
        """Poll until ``result()`` is not None; raise `NotReady` if the run ends or takes too long."""
        deadline = time.monotonic() + RUN_TIMEOUT
        while (value := result()) is None:
            for index, launcher in enumerate(self.launchers):
                if launcher.returncode is not None:
                    raise NotReady(f"the run exited early: {log_tail(self.log(index))}")
            if time.monotonic() > deadline:
                raise NotReady(f"the run timed out after {RUN_TIMEOUT:g} s: {log_tail(self.log())}")
            await asyncio.sleep(POLL_INTERVAL)
        return value


class System(ABC):
    """A way to train the script with two workers. Each measurement starts a new run."""

    def __init__(self, settings: script.Settings) -> None:
        self._settings = settings
        self._cores = tuple(dict.fromkeys(settings.cores))
        self._killer: ProcessKiller | None = None

    @abstractmethod
    async def _start(self, run: Running) -> None:
        """Start the launchers, and add each to ``run``."""

    def _script(self, run: Running, system: str, **more: object) -> tuple[str, str]:
        own = {"system": system, "directory": str(run.directory), **more}
        return script.__file__, json.dumps(self._settings._asdict() | own)

    @contextlib.asynccontextmanager
    async def _running(self) -> AsyncIterator[Running]:
        run = Running(Path(mkdtemp(dir=self._settings.directory)))
        try:
            await self._start(run)
            yield run
        finally:
            for launcher in run.launchers:
                await kill_run(launcher)
            shutil.rmtree(run.directory, ignore_errors=True)

    async def steady_state(self, periods: Periods) -> dict[str, float]:
        """Return the "seconds" per example, and the peak MB of a "worker" and in "total"."""
        async with self._running() as run:
            seconds = await run.until(
                lambda: seconds_per_example(advances(run.together()), periods)
            )
            roots = [psutil.Process(launcher.pid) for launcher in run.launchers]
            processes = roots + [child for root in roots for child in root.children(recursive=True)]
            return {
                "seconds": seconds,
                "worker": max(megabytes(pid, "VmHWM") for pid in run.workers()),
                "total": sum(megabytes(process.pid, "VmHWM") for process in processes),
            }

    async def with_kills(self, *, quick: bool) -> UnderKills:
        """Kill a worker every `KILL_INTERVAL` seconds; if ``quick``, only once."""
        self._killer = self._killer or ProcessKiller(quick=quick, first=0.0)
        async with self._running() as run:
            await run.until(lambda: _is_steady(advances(run.together())) or None)
            start = time.time()
            stop = start + KILLS * KILL_INTERVAL
            killing = asyncio.create_task(self._killer.inject_faults(run.workers))

            def end() -> float | None:
                if not quick:
                    return stop if time.time() > stop else None
                # The third process has replaced the dead one.
                events = advances(lines := run.lines())
                pids = {line["pid"] for line in lines if line["time"] < events[-3]["time"]}
                return time.time() if len(pids) > PEERS else None

            try:
                stop = await run.until(end)
            finally:
                killing.cancel()
            return under_kills(run.lines(), start, stop, self._settings.batch)


def _is_steady(events: list[Event]) -> bool:
    return bool(events) and BEFORE_KILLS.covered_by(
        events[-1]["time"] - events[0]["time"], len(events) - 1
    )


class Paramserver(System):
    """`paramserver run` with its defaults, except for the number of ``replicas``."""

    def __init__(self, settings: script.Settings, replicas: int) -> None:
        super().__init__(settings)
        self._replicas = replicas

    async def _start(self, run: Running) -> None:
        options = f"--peers={PEERS}", f"--set=cluster.replicas={self._replicas}"
        output = f"--output={run.directory / 'run'}"
        command = ["paramserver", "run", *options, output, *self._script(run, "paramserver")]
        run.launchers.append(await start_module(command, self._cores, run.log(), for_baseline()))


class Ddp(System):
    """DistributedDataParallel under torchrun."""

    async def _start(self, run: Running) -> None:
        script = self._script(run, "ddp")
        run.launchers.append(await start_torchrun(PEERS, self._cores, run.log(), *script))


class Torchft(System):
    """torchft's coordinator, and two replica groups that each have their own torchrun."""

    async def _start(self, run: Running) -> None:
        server = await start_module([lighthouse.__name__], self._cores, run.log(), for_baseline())
        run.launchers.append(server)
        assert server.stdout is not None
        address = ""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RUN_TIMEOUT):
                address = (await server.stdout.readline()).decode().strip()
        if not address:
            raise NotReady(f"torchft's lighthouse did not start: {log_tail(run.log())}")
        for replica in range(PEERS):
            script = self._script(run, "torchft", replica=replica, lighthouse=address)
            run.launchers.append(
                await start_torchrun(1, self._cores, run.log(1 + replica), *script)
            )
