"""Records what a script prints outside its loop, so that the driver can show it."""

from __future__ import annotations

import io
import os
import sys
from collections import deque
from typing import Any, Literal

from nodes.frameworks.messages import MAX_LINE_CHARS, MAX_LINES, Line

MAX_QUEUED_LINES = 100_000
MAX_QUEUED_CHARS = 16 << 20
"""The limit on the characters that wait to be sent. `MAX_QUEUED_LINES` limits the lines.

Lines beyond either limit are not sent to the driver, and appear only in the worker's own output.
"""
MAX_REPORT_CHARS = 100_000
"""The number of characters after which no further line is added to a report.

A report then stays below 1 MiB, even with one more line, a traceback, and 4 bytes per character.
"""
MAX_STATUS_CHARS = 100

Stream = Literal["stdout", "stderr"]


class Output:
    """A queue of the script's output lines that have not reached the driver yet.

    Any thread may write to it, but only one may read from it. It uses no lock, because a signal handler
    that prints in the middle of another write would deadlock.

    Attributes:
        recording: Whether written lines are queued.
        sent: The number of lines that the driver has acknowledged.
    """

    def __init__(self) -> None:
        self.recording, self.sent = True, 0
        self._lines: deque[Line] = deque()
        self._partial: dict[Stream, bytes] = {"stdout": b"", "stderr": b""}
        self._written_chars = self._sent_chars = self._dropped = 0

    def __len__(self) -> int:
        return len(self._lines)

    def install(self) -> None:
        """Replace `sys.stdout` and `sys.stderr` with unbuffered streams that are also recorded here.

        Output that native code writes directly to the file descriptors is not recorded.
        """
        streams: tuple[Stream, ...] = ("stdout", "stderr")
        for name in streams:
            if isinstance(old := getattr(sys, name), io.TextIOWrapper):
                old.flush()
                tee: Any = _Tee(old.fileno(), name, self)
                setattr(
                    sys, name, io.TextIOWrapper(tee, old.encoding, old.errors, write_through=True)
                )

    def write(self, stream: Stream, data: bytes) -> None:
        """Queue the complete lines in ``data``, and keep the rest until its line is complete.

        As on a terminal, a carriage return discards the text before it in the same line.
        """
        if self.recording:
            *lines, rest = (self._partial[stream] + data).split(b"\n")
            self._partial[stream] = rest[rest.rfind(b"\r", 0, -1) + 1 :][:MAX_LINE_CHARS]
            for line in lines:
                self._queue(stream, line.rstrip(b"\r").rpartition(b"\r")[2])

    def _queue(self, stream: Stream, line: bytes) -> None:
        full = self._written_chars - self._sent_chars > MAX_QUEUED_CHARS
        if full or len(self._lines) >= MAX_QUEUED_LINES:
            self._dropped += 1
            return
        text = line.decode(errors="replace")[:MAX_LINE_CHARS]
        self._written_chars += len(text)
        self._lines.append(Line(stream, text))

    def pause(self) -> None:
        """Stop recording the script's output, after queuing any lines that are still incomplete."""
        for stream, rest in list(self._partial.items()):
            if rest:
                self.write(stream, b"\n")
        self.recording = False
        if dropped := self._dropped:
            self._dropped = 0
            self._lines.append(
                Line("stderr", f"{dropped:,} more lines are only in the worker's log")
            )

    @property
    def status(self) -> str:
        """The incomplete last line, such as a progress bar."""
        rest = self._partial["stderr"] or self._partial["stdout"]
        return rest.decode(errors="replace").strip()[:MAX_STATUS_CHARS]

    def peek(self) -> list[Line]:
        """Return the oldest lines, as many as fit into a report."""
        lines, chars = list[Line](), 0
        while len(lines) < min(len(self._lines), MAX_LINES) and chars < MAX_REPORT_CHARS:
            lines.append(self._lines[len(lines)])
            chars += len(lines[-1].text)
        return lines

    def acknowledge(self, count: int) -> None:
        """Remove the ``count`` oldest lines, which the driver has received."""
        self.sent += count
        self._sent_chars += sum(len(self._lines.popleft().text) for _ in range(count))


class _Tee(io.FileIO):
    """A file that writes to a standard stream's descriptor, and also to an `Output`."""

    def __init__(self, descriptor: int, stream: Stream, output: Output) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self.name, self._stream, self._output = f"<{stream}>", stream, output

    def write(self, data: Any, /) -> int:
        content = bytes(data)
        self._output.write(self._stream, content)
        rest = memoryview(content)
        while rest:
            rest = rest[os.write(self.fileno(), rest) :]
        return len(content)
