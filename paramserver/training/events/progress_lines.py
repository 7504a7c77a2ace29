"""Progress as lines, one an epoch, and the choice between lines, drawing and nothing."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from enum import StrEnum

from paramserver.base.clock import Clock
from paramserver.base.wording import echo
from paramserver.status.epochs import WIDTH, EpochLines
from paramserver.training.events.progress import (
    Progress,
    State,
    WorkerWatch,
    epoch,
    format_metrics,
    in_foreground,
    trains,
    waiting,
    workers,
)
from paramserver.training.result import Result

PERIOD = 5.0
"""Seconds without a line after which an epoch under way gets one."""


class ProgressMode(StrEnum):
    """How a run's progress is shown: auto is drawn in a terminal, lines elsewhere."""

    AUTO = "auto"
    LINES = "lines"
    NONE = "none"


def open_progress(show: ProgressMode) -> Progress:
    """Return the progress that shows a run on this process's stderr."""
    if show is ProgressMode.NONE:
        return Progress()
    if (
        show is ProgressMode.AUTO
        and sys.stderr is not None
        and sys.stderr.isatty()
        and in_foreground()
    ):
        from paramserver.training.events.progress_bar import (  # rich takes a while
            TerminalProgress,
            drawable,
        )

        if drawable():
            return TerminalProgress()
    return ProgressLines()


class ProgressLines(Progress):
    """Prints a line for each epoch, for each other phase, and in a long epoch every few seconds."""

    def __init__(self, echo: Callable[[str], None] = echo, clock: Clock = time.monotonic) -> None:
        self._say = echo
        self._clock = clock
        self._last = clock()
        self._phase: str | None = None
        self._epochs = EpochLines()
        self._most_workers = 0
        self._workers = WorkerWatch()

    def __call__(self, state: State) -> None:
        """Take a run's state; see `paramserver.scheduler.report.describe`."""
        for news in self._workers.news(state):
            self._say(str(news))
        now = self._clock()
        lines = self._epochs.news(state, now)
        if not trains(state):
            if state["phase"] not in (self._phase, "finished"):
                lines.append(waiting(state) or "")
        elif state["steps"]:
            if len(state["workers"]) > self._most_workers:
                self._most_workers = len(state["workers"])
                lines.insert(0, f"training on {workers(state)}")
            elif not lines and now - self._last >= PERIOD:
                lines = [_line(state)]
        self._phase = state["phase"]
        for line in lines:
            self._last = now
            self._say(line)

    def end(self, result: Result) -> None:
        """Take how the run ended."""
        for line in self._epochs.last():
            self._say(line)


class RowProgress:
    """Says every `PERIOD` seconds how many of ``rows`` are done, from the time ``begun`` on."""

    def __init__(self, rows: int, begun: float) -> None:
        self._rows = rows
        self._begun = self._told = begun

    def news(self, done: int, now: float) -> str | None:
        """Return the line that is due now, a time in seconds; None if there is none."""
        if now - self._told < PERIOD or done >= self._rows:
            return None
        self._told = now
        left = (now - self._begun) * (self._rows - done) / done
        return f"{done:,} of {self._rows:,} rows done, about {left:,.0f} s left"


def _line(state: State) -> str:
    """Return how far an epoch under way is, in `WIDTH` columns."""
    stale = f"stale {state['staleness']['mean']:.1f}" if state["consistency"] != "bsp" else ""
    metrics = format_metrics(state)
    fields = {
        "epoch": epoch(state),
        "step": f"step {state['steps']:,}",
        "loss": _joined(metrics[:1]),
        "metrics": _joined(metrics[1:]),
        "speed": f"{state['samples_per_second']:,.0f}/s",
        "stale": stale,
        "workers": workers(state),
    }
    for left_out in ("", "stale", "step", "metrics", "workers"):
        fields.pop(left_out, None)
        line = _joined(list(fields.values()))
        if len(line) <= WIDTH:
            break
    return line


def _joined(fields: Sequence[str]) -> str:
    return "  ".join(field for field in fields if field)
