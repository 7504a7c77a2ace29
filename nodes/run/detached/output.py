"""The format in which the driver of a detached run stores what a terminal would show.

The driver's log (`LOG_FILE`) is plain text. A line that a watcher must treat specially has a prefix:

    run mine: 4,810 parameters          a message, or whatever else the process has printed
    [progress] training on 2 workers    a line that a progress bar replaces
    [stdout] accuracy 0.97              a line of the script, with the stream that it was written to

What a progress bar needs is in `PROGRESS_FILE`, which is replaced instead of extended.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from pathlib import Path

from paramserver.base import echo
from paramserver.monitor import ProgressLines
from paramserver.training import PROGRESS_FILE, Event

KINDS = ("stdout", "stderr", "progress")
WRITE_INTERVAL = 0.5
"""The least seconds between two versions of `PROGRESS_FILE`."""


def parse_line(line: str) -> tuple[str | None, str]:
    """Split a line of a driver's log into one of `KINDS`, or None for a message, and its text."""
    for kind in KINDS:
        if line.startswith(f"[{kind}] "):
            return kind, line.removeprefix(f"[{kind}] ")
    return None, line


class DriverOutput(ProgressLines):
    """The progress display of a driver whose stderr is its log, and whose run is in ``directory``."""

    def __init__(self, directory: Path) -> None:
        super().__init__(write_status=lambda line: echo(f"[progress] {line}"))
        self._path = directory / PROGRESS_FILE
        self._document: dict[str, object] = {"run": None, "script_status": ""}
        self._timer: asyncio.TimerHandle | None = None

    def __call__(self, event: Event) -> None:
        """Log the lines of an event, and store the run's status."""
        super().__call__(event)
        if event["kind"] == "progress":
            self._update("run", {**event["run"], "events": []})

    def show_script_status(self, status: str) -> None:
        """Store the incomplete lines of the script's output."""
        self._update("script_status", status)

    def show_script_line(self, stream: str, text: str) -> None:
        """Log a line or a traceback that the script has written to "stdout" or "stderr"."""
        # Unlike `echo`, this drops nothing in a burst. One write keeps other threads out of the line.
        with contextlib.suppress(OSError, ValueError):
            sys.stderr.write("".join(f"[{stream}] {line}\n" for line in text.split("\n")))
            sys.stderr.flush()

    def close(self) -> None:
        """Store the last status."""
        if self._timer is not None:
            self._timer.cancel()
            self._store()

    def _update(self, key: str, value: object) -> None:
        if self._timer is None and value != self._document[key]:
            self._timer = asyncio.get_running_loop().call_later(WRITE_INTERVAL, self._store)
        self._document[key] = value

    def _store(self) -> None:
        self._timer = None
        # `write_atomic` would make the event loop wait for the disk.
        with contextlib.suppress(OSError):
            part = self._path.with_suffix(".part")
            part.write_text(json.dumps(self._document))
            part.replace(self._path)
