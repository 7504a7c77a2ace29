"""Progress as plain lines, and the choice between lines, a progress bar and no output."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from paramserver.base import Clock, echo, format_rate
from paramserver.monitor.events.plain_progress import STATUS_INTERVAL, ProgressMode
from paramserver.monitor.events.progress import (
    LINE_WIDTH,
    EventLines,
    ProgressDisplay,
    format_epoch,
    format_metrics,
    format_workers,
    in_foreground,
    is_training,
)
from paramserver.scheduler import RunDocument, workers_in_use
from paramserver.training import Event


def open_progress(mode: ProgressMode) -> ProgressDisplay:
    """Return the progress display for `mode`, which writes to stderr."""
    if mode is ProgressMode.NONE:
        return ProgressDisplay()
    if mode is ProgressMode.AUTO and sys.stderr and sys.stderr.isatty() and in_foreground():
        from paramserver.monitor.events import progress_bar  # rich is slow to import

        if progress_bar.can_draw():
            return progress_bar.TerminalProgress()
    return ProgressLines()


class ProgressLines(ProgressDisplay):
    """Prints a line per epoch, phase and worker event, and a status line during long epochs.

    Args:
        write: Called with each line.
        clock: Returns monotonic seconds.
        write_status: Called instead of ``write`` with the lines that a progress bar would not print.
    """

    def __init__(
        self,
        write: Callable[[str], None] = echo,
        clock: Clock = time.monotonic,
        write_status: Callable[[str], None] | None = None,
    ) -> None:
        self._output = write
        self._status_output = write_status or write
        self._clock = clock
        self._written_at = clock()
        self._lines = EventLines(self._write, clock=clock)
        self._peak_workers = 0

    def __call__(self, event: Event) -> None:
        """Update the display with `event`, and print any progress lines that are now due."""
        run = event["run"] if event["kind"] == "progress" else None
        if run is not None and is_training(run) and run["steps"]:
            workers = len(workers_in_use(run))
            if workers > self._peak_workers:
                self._peak_workers = workers
                self._write_status(f"training on {format_workers(run)}")
            self._lines(event)
            if self._clock() - self._written_at >= STATUS_INTERVAL:
                self._write_status(_status_line(run))
            return
        self._lines(event)
        if event["kind"] == "phase" and event["phase"] in ("initialize", "evaluate"):
            self._write_status(event["message"])

    def _write(self, line: str) -> None:
        self._written_at = self._clock()
        self._output(line)

    def _write_status(self, line: str) -> None:
        self._written_at = self._clock()
        self._status_output(line)


def _status_line(run: RunDocument) -> str:
    """Return the progress of the current epoch, omitting fields to fit `LINE_WIDTH`."""
    metrics = format_metrics(run)
    fields = {
        "epoch": format_epoch(run),
        "step": f"step {run['steps']:,}",
        "loss": "  ".join(metrics[:1]),
        "metrics": "  ".join(metrics[1:]),
        "speed": f"{format_rate(run['samples_per_second'])} examples/s",
        "stale": f"stale {run['staleness']['mean']:.1f}" if run["consistency"] != "bsp" else "",
        "workers": format_workers(run),
    }
    # The number of workers is news only if some are spares.
    early = "" if run["spares"] else "workers"
    for omitted in ("", "stale", early, "metrics", "step", "workers"):
        fields.pop(omitted, None)
        line = "  ".join(filter(None, fields.values()))
        if len(line) <= LINE_WIDTH:
            break
    return line
