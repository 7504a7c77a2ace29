"""Measures the steady-state throughput of `paramserver train` from its event log."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import psutil

from paramserver.errors import NotReady
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.training_run import (
    RUN_TIMEOUT,
    SHUTDOWN_TIMEOUT,
    Event,
    data_keys,
    log_tail,
    prepare_data,
    prepare_text,
    read_events,
    set_options,
    start_module,
    train_arguments,
)

EPOCHS = 100_000
"""More than any measurement needs; the run is killed when its window is complete."""
POLL_INTERVAL = 0.25


@dataclass(frozen=True)
class Period:
    """A stretch of training that lasts at least ``seconds`` and at least ``steps``."""

    seconds: float
    steps: int

    def __str__(self) -> str:
        return f"{self.seconds:g} s and {self.steps} steps"

    def covered_by(self, seconds: float, steps: int) -> bool:
        """Return True if that much training is at least this period."""
        return seconds >= self.seconds and steps >= self.steps


@dataclass(frozen=True)
class Periods:
    """The start of a run that is not timed, and the timed window that follows it."""

    warmup: Period
    window: Period

    def __str__(self) -> str:
        return f"timed for at least {self.window}, after a warm-up of {self.warmup}"

    def under(self, settings: Settings) -> Periods:
        """Return these periods, or minimal ones with ``--quick``."""
        return Periods(Period(0.0, 2), Period(0.5, 2)) if settings.quick else self


PERIODS = Periods(warmup=Period(1.0, 3), window=Period(5.0, 8))


@dataclass(frozen=True)
class Job:
    """What to train: a bundled recipe, and overrides by dotted key."""

    recipe: str
    overrides: Mapping[str, Any] = field(default_factory=dict)

    def with_keys(self, overrides: Mapping[str, Any]) -> Job:
        """Return this job with further overrides."""
        return replace(self, overrides={**self.overrides, **overrides})


def prepare_jobs(directory: Path, settings: Settings, reporter: Reporter) -> tuple[Job, Job, Job]:
    """Return the recipes `mnist`, `lenet` and `charlm-transformer`, without downloading data."""
    images, description = prepare_data(directory, quick=settings.quick)
    reporter.note(f"data: {description}")
    text, description = prepare_text(directory)
    reporter.note(f"data: {description}")
    return (
        Job("mnist", data_keys(images)),
        Job("lenet", data_keys(images)),
        Job("charlm-transformer", data_keys(text)),
    )


def seconds_per_example(events: Sequence[Event], periods: Periods) -> float | None:
    """Return the training time per example after the warm-up; None until the window is complete.

    The driver learns of steps in batches, so each line of the log is a little late. A least-squares
    line through all of them averages that out.
    """
    progress = [event for event in events if event["kind"] == "progress" and event["step"]]
    steady = [
        event
        for event in progress
        if periods.warmup.covered_by(event["time"] - progress[0]["time"], event["step"])
    ]
    if not steady:
        return None
    first, last = steady[0], steady[-1]
    if not periods.window.covered_by(last["time"] - first["time"], last["step"] - first["step"]):
        return None
    examples, times = ([event[key] for event in steady] for key in ("examples", "time"))
    return statistics.linear_regression(examples, times).slope


class SteadyRun:
    """A `Contender` that starts `paramserver train` on ``cores`` once per round."""

    description = ""

    def __init__(
        self,
        directory: Path,
        settings: Settings,
        cores: tuple[int, ...],
        job: Job,
        periods: Periods = PERIODS,
    ) -> None:
        self._directory = directory
        self._cores = cores
        self._job = job.with_keys({"train.epochs": EPOCHS, "device.select": settings.device})
        self._periods = periods.under(settings)

    async def prepare(self, case: Case) -> Prepared:
        """Do nothing: every round starts a new process, whose startup is not timed."""
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Train until the window is complete, and return the seconds per example.

        Raises:
            NotReady: The command failed or timed out.
        """
        scratch = Path(mkdtemp(dir=self._directory))
        output, log = scratch / "run", scratch / "log"
        recipe, options = self._job.recipe, set_options(self._job.overrides)
        command = self._command(train_arguments(recipe, options, output))
        process = await start_module(command, self._cores, log)
        try:
            async with asyncio.timeout(RUN_TIMEOUT):
                while (seconds := seconds_per_example(read_events(output), self._periods)) is None:
                    if process.returncode is not None:
                        raise NotReady(
                            f"paramserver train {recipe} exited with code {process.returncode}: "
                            f"{log_tail(log)}"
                        )
                    await asyncio.sleep(POLL_INTERVAL)
        except TimeoutError:
            raise NotReady(f"paramserver train {recipe} timed out: {log_tail(log)}") from None
        finally:
            await self._stop(process)
            shutil.rmtree(scratch, ignore_errors=True)
        return {"seconds": seconds}

    async def wait_idle(self) -> None:
        """Do nothing: the command has already exited."""

    def _command(self, arguments: Sequence[str]) -> list[str]:
        """Return the module that trains, followed by its arguments."""
        return ["paramserver", *arguments]

    async def _stop(self, process: asyncio.subprocess.Process) -> None:
        await kill_run(process)


async def kill_run(launcher: asyncio.subprocess.Process) -> None:
    """Kill a launcher and its peers, which saves the final evaluation and checkpoint."""
    peers: list[psutil.Process] = []
    with contextlib.suppress(psutil.Error, ProcessLookupError):
        peers = psutil.Process(launcher.pid).children(recursive=True)
        launcher.kill()
    for peer in peers:
        with contextlib.suppress(psutil.Error):
            peer.kill()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SHUTDOWN_TIMEOUT):
            await launcher.wait()
