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
import os
import re
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from paramserver.base import echo, escape_controls, format_bytes
from paramserver.monitor import ProgressDisplay, ProgressLines
from paramserver.remote import LOG_FILE, PROGRESS_FILE, RunView
from paramserver.training import Event

KINDS = ("stdout", "stderr", "progress")
REMOTE_PREFIX = "remote: "
WRITE_INTERVAL = 0.5
"""The minimum interval between two writes of `PROGRESS_FILE`, in seconds."""
READ_BYTES = 4 << 20
_LOG_NAME = re.compile(LOG_FILE.format("[0-9]+"))


def quote_remote(text: str) -> str:
    """Prefix each line of an SSH host's text, as git does, so that it cannot pass for local advice."""
    return "\n".join(REMOTE_PREFIX + line for line in text.split("\n"))


def _escape_strings(values: dict[str, object]) -> dict[str, object]:
    """Escape the keys and texts of a JSON object, which the progress bar would draw as they are."""
    return {
        escape_controls(key): escape_controls(one) if isinstance(one, str) else one
        for key, one in values.items()
    }


def parse_line(line: str) -> tuple[str | None, str]:
    """Split a line of a driver's log into one of `KINDS`, or None for a message, and its text."""
    for kind in KINDS:
        if line.startswith(f"[{kind}] "):
            return kind, line.removeprefix(f"[{kind}] ")
    return None, line


class DriverOutput(ProgressLines):
    """The progress display of a detached driver, which writes to files instead of a terminal.

    Lines go to stderr, which is the driver's log. The status goes to `PROGRESS_FILE` in
    ``directory``.
    """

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


class OutputReader:
    """Shows the output of a run's drivers, each line once, and the earlier drivers first.

    Args:
        write: Takes a line's kind, which is one of `KINDS` or None, and its text. It is called on a
            thread, and may block.
        backlog: How many bytes to show of what was printed before the first call; None shows all.
        display: The progress bar, if there is one.
    """

    def __init__(
        self,
        write: Callable[[str | None, str], None],
        backlog: int | None = None,
        display: ProgressDisplay | None = None,
    ) -> None:
        self._write = write
        self._backlog = backlog
        self._display = display
        self._writing = threading.Lock()
        self._offsets: dict[str, int] = {}
        self._cut: str | None = None  # the log whose offset is in the middle of a skipped line

    async def show(self, view: RunView) -> None:
        """Show what is new in a stored run."""
        sizes = {name: sum(part.size for part in parts) for name, parts in view.files.items()}
        await self._show(sizes, view.read, has_ended=view.state.ended)
        if self._display is not None and PROGRESS_FILE in view.files:
            document = json.loads(await view.read(PROGRESS_FILE), object_hook=_escape_strings)
            self._display.show_script_status(document["script_status"])
            if document["run"] is not None:
                self._display({"kind": "progress", "run": document["run"]})

    async def show_downloaded(self, directory: Path) -> None:
        """Show the output that has not been shown yet, reading it from the logs in ``directory``."""

        async def read(name: str, start: int, size: int) -> bytes:
            with (directory / name).open("rb") as file:
                return os.pread(file.fileno(), size, start)

        await self._show(_log_sizes(directory), read, has_ended=True)

    async def _show(
        self,
        sizes: Mapping[str, int],
        read: Callable[[str, int, int], Awaitable[bytes]],
        *,
        has_ended: bool,
    ) -> None:
        names = sorted(filter(_LOG_NAME.fullmatch, sizes), key=lambda name: (len(name), name))
        if self._backlog is not None:
            self._skip(names, sizes, sum(sizes[name] for name in names) - self._backlog)
            self._backlog = None
        for name in names:
            # A takeover may shorten a log, but the next driver then writes to another one.
            while (start := self._offsets.get(name, 0)) < sizes[name]:
                text = await read(name, start, READ_BYTES)
                end = text.rfind(b"\n") + 1
                if not end and (has_ended or name != names[-1] or len(text) == READ_BYTES):
                    end = len(text)
                if not end:
                    break
                self._offsets[name] = start + end
                lines = text[:end].decode(errors="replace").removesuffix("\n").split("\n")
                if name == self._cut:
                    self._cut = None
                    del lines[0]
                await asyncio.to_thread(self._write_lines, lines)

    def _skip(self, names: Sequence[str], sizes: Mapping[str, int], size: int) -> None:
        if size > 0:
            echo(f"skipping {format_bytes(size)} of output: `paramserver runs logs` prints it all")
        for name in names:
            if size > 0:
                self._offsets[name] = min(size, sizes[name])
                self._cut = name
            size -= sizes[name]

    def _write_lines(self, lines: Sequence[str]) -> None:
        with self._writing:  # the thread of a cancelled call may still be writing
            for line in lines:
                self._write(*parse_line(line))


def _log_sizes(directory: Path) -> dict[str, int]:
    return {path.name: path.stat().st_size for path in directory.glob(LOG_FILE.format("*"))}
