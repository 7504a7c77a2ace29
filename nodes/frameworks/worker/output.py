"""Records what a script prints, so that the driver can show it."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import re
import sys
from collections import deque
from typing import Any

from nodes.frameworks.messages import MAX_LINE_CHARS, MAX_LINES, SETUP, Line, Stream

MAX_QUEUED_LINES = 100_000
MAX_QUEUED_CHARS = 16 << 20
"""The limit on the characters that wait to be sent. `MAX_QUEUED_LINES` limits the lines.

Lines beyond either limit are not sent to the driver, and appear only in the worker's own output.
"""
MAX_REPORT_CHARS = 100_000
"""The number of characters after which no further line is added to a report.

A report then stays below 1 MiB, even with one more line, a traceback, and 4 bytes per character.
"""
MAX_KEPT_LINES = 200
"""The recent lines that a worker keeps in case it becomes the main worker."""
MAX_BARS = 4
MAX_BAR_CHARS = 300

_UP = b"\x1b[A"
_MOVES = re.compile(rb"(\n|\r|\x1b\[A)")
_STYLES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Output:
    """A queue of the script's output lines that have not reached the driver yet.

    Any thread may write to it, but only one may read from it. It uses no lock, because a signal handler
    that prints in the middle of another write would deadlock.

    Attributes:
        recording: Whether written lines are queued.
        step: The `Line.step` of new lines.
    """

    def __init__(self) -> None:
        self.recording = True
        self.step = SETUP
        self._lines: deque[Line] = deque()
        self._next = SETUP, 0  # the position of the next line
        # For each stream, the row with the cursor is last, and the rows below it come before.
        self._rows: dict[Stream, list[bytes]] = {"stdout": [b""], "stderr": [b""]}
        self._written_chars = 0
        self._taken_chars = 0
        self._dropped = 0

    def __len__(self) -> int:
        return len(self._lines)

    def install(self) -> None:
        """Replace `sys.stdout` and `sys.stderr` with unbuffered streams that are also recorded here.

        Output that native code writes directly to the file descriptors is not recorded.
        """
        for name in self._rows:
            old = getattr(sys, name)
            if isinstance(old, io.TextIOWrapper):
                old.flush()
                tee: Any = _Tee(old.fileno(), name, self)
                setattr(
                    sys, name, io.TextIOWrapper(tee, old.encoding, old.errors, write_through=True)
                )

    def write(self, stream: Stream, data: bytes) -> None:
        """Queue the complete lines in ``data``, and keep the rest until its line is complete.

        As on a terminal, text after a carriage return replaces the line. Moving the cursor up takes the
        last line back, which is how tqdm returns from drawing a nested bar.
        """
        if not self.recording:
            return
        rows = self._rows[stream]
        for piece in filter(None, _MOVES.split(data)):
            if piece == b"\n":
                row = rows[-1]
                rows[-1] = b""
                del rows[max(len(rows) - 1, 1) :]
                self._queue(stream, _text(row))
            elif piece == _UP:
                rows.append(self._take_back(stream).encode() + b"\r")
                del rows[:-MAX_BARS]
            elif piece != b"\r" and rows[-1].endswith(b"\r"):
                rows[-1] = piece[:MAX_LINE_CHARS]
            else:
                rows[-1] = (rows[-1] + piece)[-MAX_LINE_CHARS:]

    def show_status(self, text: str) -> None:
        """Show ``text`` in the place of a progress bar, before the script has started."""
        self._rows["stderr"] = [text.encode()]

    def _queue(self, stream: Stream, text: str) -> None:
        full = self._written_chars - self._taken_chars > MAX_QUEUED_CHARS
        if full or len(self._lines) >= MAX_QUEUED_LINES:
            self._dropped += 1
            return
        step, number = self._next if self._next[0] == self.step else (self.step, 0)
        self._next = step, number + 1
        self._written_chars += len(text)
        self._lines.append(Line(stream, text, step, number))

    def _take_back(self, stream: Stream) -> str:
        with contextlib.suppress(IndexError):  # the reader has taken it
            if self._lines[-1].stream == stream:
                line = self._lines.pop()
                self._next = line.step, line.number
                self._written_chars -= len(line.text)
                return line.text
        return ""

    def close(self) -> None:
        """Stop recording the script's output, after queuing any lines that are still incomplete."""
        for stream in self._rows:
            if self.is_within_line(stream):
                self.write(stream, b"\n")
        if self.recording and self._dropped:
            note = f"{self._dropped:,} more lines are only in the worker's log"
            self._lines.append(Line("stderr", note, *self._next))
        self.recording = False

    @property
    def status(self) -> str:
        """The incomplete lines, such as progress bars."""
        rows = (_text(row).rstrip() for rows in self._rows.values() for row in rows[::-1])
        return "\n".join(row[:MAX_BAR_CHARS] for row in rows if row)

    def is_within_line(self, stream: Stream) -> bool:
        """Return True if the stream's current line has text, such as a progress bar."""
        return bool(_text(self._rows[stream][-1]).strip())

    def take(self) -> list[Line]:
        """Remove and return the oldest lines, as many as fit into a report."""
        lines = list[Line]()
        chars = 0
        with contextlib.suppress(IndexError):
            while len(lines) < MAX_LINES and chars < MAX_REPORT_CHARS:
                lines.append(self._lines.popleft())
                chars += len(lines[-1].text)
        self._taken_chars += chars
        return lines

    def trim(self) -> None:
        """Discard all but the last `MAX_KEPT_LINES` lines."""
        while len(self._lines) > MAX_KEPT_LINES:
            self._taken_chars += len(self._lines.popleft().text)


class OwnLineFormatter(logging.Formatter):
    """Starts a warning on a new line of stderr, since it is easily missed behind a progress bar."""

    def __init__(self, output: Output) -> None:
        super().__init__()
        self._output = output

    def format(self, record: logging.LogRecord) -> str:
        """Return the message, after a line break if one is needed."""
        message = super().format(record)
        return f"\n{message}" if self._output.is_within_line("stderr") else message


def _text(row: bytes) -> str:
    return _STYLES.sub("", row.rstrip(b"\r").decode(errors="replace"))


class _Tee(io.FileIO):
    """A file that writes to a standard stream's descriptor, and also to an `Output`."""

    def __init__(self, descriptor: int, stream: Stream, output: Output) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self.name = f"<{stream}>"
        self._stream = stream
        self._output = output

    def write(self, data: Any, /) -> int:
        content = bytes(data)
        self._output.write(self._stream, content)
        rest = memoryview(content)
        while rest:
            rest = rest[os.write(self.fileno(), rest) :]
        return len(content)
