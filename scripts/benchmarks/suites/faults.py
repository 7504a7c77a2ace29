"""Benchmarks training while processes are killed, against torchrun and a fault-free run."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from paramserver.base.wording import pluralize
from paramserver.errors import NotReady
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Measurements, build_row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites import torchrun_rank
from scripts.benchmarks.suites.networks import LEARNING_RATE
from scripts.benchmarks.suites.torchrun import start_torchrun
from scripts.benchmarks.suites.training_run import (
    BATCH,
    NETWORK,
    PEERS,
    RUN_TIMEOUT,
    Event,
    TrainCommand,
    log_tail,
    no_faults,
    prepare_data,
    read_events,
    save_arrays,
    terminate,
)

ROUNDS = 3
EPOCHS = 8
QUICK_EPOCHS = 5
KILL_INTERVAL = 15.0
"""Seconds between kills, and from the first training step to the first kill."""
QUICK_KILL_DELAY = 0.5
"""With ``--quick``: seconds from the first training step to the only kill."""
POLL_INTERVAL = 0.05
CHECKPOINT_INTERVAL = 50
"""Steps between the torchrun baseline's checkpoints (about 0.5 s). A checkpoint takes about 5
ms, and a kill loses half an interval on average.
"""
TORCHRUN = "torchrun"


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure our run with kills against torchrun with kills, and against our run without."""
    epochs = QUICK_EPOCHS if settings.quick else EPOCHS
    with TemporaryDirectory(prefix="bench-") as name:
        directory = Path(name)
        data, description = prepare_data(directory, quick=settings.quick)
        reporter.note(f"data: {description}")
        cores = tuple(dict.fromkeys(settings.pair))
        command = TrainCommand(directory, settings, cores, data, **{"train.epochs": epochs})
        killers = {"ours": ProcessKiller(quick=settings.quick)}
        ours = OurRun(command, killers["ours"])
        baselines: dict[str, OurRun | TorchrunRun] = {}
        if is_installed("torch", reporter):
            killers[TORCHRUN] = ProcessKiller(quick=settings.quick)
            baselines[TORCHRUN] = TorchrunRun(
                directory, settings.pair, data, epochs, killers[TORCHRUN]
            )
        baselines["no kills"] = OurRun(command, None)
        baselines = {name: run for name, run in baselines.items() if reporter.selects(_case(name))}
        if not baselines:
            return
        contenders = [ours, *baselines.values()]
        rounds = settings.rounds_or(ROUNDS, quick=1)
        all_samples: list[list[dict[str, float]]] = [[] for _ in contenders]
        for index in range(rounds):
            reporter.show_progress(f"{SUITE.name}, all contenders", index + 1, rounds)
            for event, samples in zip(contenders, all_samples, strict=True):
                samples.append({"seconds": await event.measure()})
        reporter.note("; ".join(f"{name}: {killer}" for name, killer in killers.items()))
        for against, samples in zip(baselines, all_samples[1:], strict=True):
            mine, theirs = Measurements(all_samples[0]), Measurements(samples)
            reporter.add(build_row(SUITE.name, _case(against), mine, {against: theirs}))


def _case(against: str) -> Case:
    return Case(f"{against.replace(' ', '-')}/{NETWORK}/batch{BATCH}", "examples/s", 1.0)


SUITE = Suite(
    "faults",
    "`paramserver train mnist` while peers are killed, vs. DDP under torchrun and no kills",
    (
        f"every {KILL_INTERVAL:g} s one of two processes is killed, on the same schedule for both",
        "goodput: examples in the final model per second, including recovery time",
        f"torchrun's ranks resume from a checkpoint, written every {CHECKPOINT_INTERVAL} steps",
    ),
    run,
)


class ProcessKiller:
    """Kills the processes of a run on a fixed, seeded schedule, beginning after ``first`` seconds."""

    def __init__(self, *, quick: bool, first: float = KILL_INTERVAL) -> None:
        self._quick, self._first = quick, first
        self._runs = 0
        self._kills = 0

    def __repr__(self) -> str:
        return f"<Killer, {self}>"

    def __str__(self) -> str:
        return f"{pluralize(self._kills, 'kill')} in {pluralize(self._runs, 'run')}"

    async def inject_faults(self, victims: Callable[[], list[int]]) -> None:
        """Periodically SIGKILL a random process from ``victims()``, until canceled."""
        self._runs += 1
        start, rng = time.monotonic(), random.Random(self._runs)
        for delay in (
            (QUICK_KILL_DELAY,) if self._quick else itertools.count(self._first, KILL_INTERVAL)
        ):
            await asyncio.sleep(start + delay - time.monotonic())
            if pids := victims():
                os.kill(rng.choice(pids), signal.SIGKILL)
                self._kills += 1


class OurRun:
    """Runs `paramserver train`, which restarts any peers that the optional ``killer`` kills."""

    def __init__(self, command: TrainCommand, killer: ProcessKiller | None) -> None:
        self._command = command
        self._killer = killer

    async def measure(self) -> float:
        """Train, and return seconds per example from the first step to the last.

        Raises:
            NotReady: The command failed or timed out.
        """
        inject_faults = no_faults if self._killer is None else self._inject_faults
        result, events = await self._command.train(inject_faults)
        start, *_ = _event_times(events, "phase", "train")
        *_, done = _event_times(events, "epoch")
        return (done - start) / int(result["examples"])

    async def _inject_faults(self, launcher: int, output: Path) -> None:
        assert self._killer is not None
        while not _event_times(read_events(output), "phase", "train"):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)
        await self._killer.inject_faults(lambda: _child_pids(launcher, "--name"))


def _event_times(events: list[Event], kind: str, phase: str | None = None) -> list[float]:
    """Return the Unix timestamps of the events of one kind."""
    return [
        event["time"] for event in events if (event["kind"], event.get("phase")) == (kind, phase)
    ]


class TorchrunRun:
    """Baseline: DistributedDataParallel under torchrun, which restarts all ranks after a kill."""

    def __init__(
        self,
        directory: Path,
        cores: tuple[int, int],
        data: dict[str, Any],
        epochs: int,
        killer: ProcessKiller,
    ) -> None:
        self._directory = directory
        self._cores = tuple(dict.fromkeys(cores))
        self._killer = killer
        self._checkpoint = directory / "checkpoint.pt"
        inputs, labels, rows = save_arrays(directory, data)
        self._steps = rows // BATCH * epochs
        self._options = {
            "x": str(inputs),
            "y": str(labels),
            "widths": [int(width) for width in NETWORK.split("-")],
            "batch": BATCH,
            "steps": self._steps,
            "rate": LEARNING_RATE,
            "checkpoint": str(self._checkpoint),
            "every": CHECKPOINT_INTERVAL,
            "cores": cores,
        }

    async def measure(self) -> float:
        """Train, and return seconds per example from the first step to the last.

        Raises:
            NotReady: torchrun failed or timed out.
        """
        self._checkpoint.unlink(missing_ok=True)
        log = self._directory / "torchrun.log"
        script = "--module", torchrun_rank.__name__, json.dumps(self._options)
        process = await start_torchrun(PEERS, self._cores, log, *script)
        try:
            async with asyncio.timeout(RUN_TIMEOUT):
                await _wait_for_line(process, torchrun_rank.STARTED)
                start = time.monotonic()
                killing = asyncio.create_task(
                    self._killer.inject_faults(
                        lambda: _child_pids(process.pid, torchrun_rank.__name__)
                    )
                )
                try:
                    await _wait_for_line(process, torchrun_rank.DONE)
                    seconds = time.monotonic() - start
                finally:
                    killing.cancel()
        except TimeoutError:
            raise NotReady(f"torchrun timed out after {RUN_TIMEOUT:g} s") from None
        except EOFError:
            raise NotReady(f"torchrun exited early: {log_tail(log)}") from None
        finally:
            await terminate(process)
        return seconds / (self._steps * BATCH)


async def _wait_for_line(process: asyncio.subprocess.Process, marker: str) -> None:
    """Wait until a process prints the line ``marker``; raise EOFError if it exits first."""
    assert process.stdout is not None
    while line := await process.stdout.readline():
        if line.decode().strip() == marker:
            return
    raise EOFError


def _child_pids(parent: int, argument: str) -> list[int]:
    """Return the children of ``parent`` that have ``argument``, sorted by command line."""
    children = []
    with contextlib.suppress(psutil.Error):  # a process may exit at any time
        children = [(child.cmdline(), child.pid) for child in psutil.Process(parent).children()]
    return [pid for command, pid in sorted(children) if argument in command]
