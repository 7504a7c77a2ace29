"""Measures `paramserver train` from its event log: its steady state, and the time to its first step."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from scripts.benchmarks.harness.commands import Command, Event, running
from scripts.benchmarks.harness.comparison import Contender
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import Job

EPOCHS = 100_000
"""More than any measurement needs; the run is killed when its window is complete."""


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
CHECKED_STEPS = 20
"""The steps by which a script has passed its second split check, which runs only once."""


def steady_progress(events: Sequence[Event], periods: Periods) -> list[Event] | None:
    """Return the progress events after the warm-up; None until the window is complete."""
    progress = [event for event in events if event["kind"] == "progress" and event["step"]]
    steady = [
        event
        for event in progress
        if periods.warmup.covered_by(event["time"] - progress[0]["time"], event["step"])
    ]
    if not steady:
        return None
    first = steady[0]
    last = steady[-1]
    if not periods.window.covered_by(last["time"] - first["time"], last["step"] - first["step"]):
        return None
    return steady


def slope(events: Sequence[Event], key: str, per: str) -> float:
    """Return by how much the events' ``key`` grows per unit of their key ``per``.

    The driver learns of steps in batches, so each line of the log is a little late. A least-squares
    line through all of them averages that out.
    """
    return statistics.linear_regression([e[per] for e in events], [e[key] for e in events]).slope


def seconds_per_example(events: Sequence[Event], periods: Periods) -> float | None:
    """Return the training time per example after the warm-up; None until the window is complete."""
    steady = steady_progress(events, periods)
    return slope(steady, "time", "examples") if steady else None


async def steady_state(run: Command, periods: Periods) -> float:
    """Wait until the window is complete, and return the seconds per example; raises `NotReady`."""
    return await run.until(lambda: seconds_per_example(run.events, periods), "train long enough")


def first_step(events: Sequence[Event]) -> float | None:
    """Return the Unix time of a run's first step, up to 0.5 s late; None if it has taken none."""
    steps = (e for e in events if e["kind"] in ("progress", "epoch") and e.get("step", 1))
    return next((event["time"] for event in steps), None)


class SteadyRun(Contender):
    """Starts `paramserver train` on ``cores`` once per round; its startup is not timed."""

    def __init__(
        self, settings: Settings, cores: tuple[int, ...], job: Job, periods: Periods = PERIODS
    ) -> None:
        self._cores = cores
        self._job = job.with_keys({"train.epochs": EPOCHS, "device.select": settings.device})
        self._periods = periods.under(settings)

    async def measure(self) -> dict[str, float]:
        """Return the seconds per example in the steady state."""
        async with self._start() as run:
            return {"seconds": await steady_state(run, self._periods)}

    def _start(self) -> AbstractAsyncContextManager[Command]:
        return running(self._job.command(), self._cores)
