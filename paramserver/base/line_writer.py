"""Lines for people, written in a thread of its own: a terminal may stand still, a pipe be full."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from contextvars import copy_context

from paramserver.base.wording import echo, redirect_echo

MAX_LINES = 1000
"""Lines that wait at most; later ones are dropped."""
PATIENCE = 2.0
"""Seconds that `LineWriter.close` waits for a stream that stands still."""


class LineWriter:
    """Passes each line to ``write`` in a thread, in the context of the caller; it never blocks."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write
        # A finalizer or a signal's handler may write a line while its thread is putting another. The
        # lock of a `queue.Queue` would never be free again.
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        run = copy_context().run
        self._thread = threading.Thread(target=run, args=(self._work,), name="lines", daemon=True)
        self._thread.start()

    def __repr__(self) -> str:
        return f"<LineWriter, {self._lines.qsize()} lines wait>"

    def __call__(self, line: str) -> None:
        """Write a line soon."""
        if self._lines.qsize() < MAX_LINES:
            self._lines.put(line)

    def close(self) -> None:
        """Wait until all lines are written, for a few seconds at most."""
        self._lines.put(None)
        self._thread.join(PATIENCE)

    def _work(self) -> None:
        while (line := self._lines.get()) is not None:
            with contextlib.suppress(OSError, ValueError):  # the reader has ended
                self._write(line)


@contextlib.contextmanager
def nonblocking_echo() -> Iterator[None]:
    """Write the lines of `echo` in a thread while the context is open: no stream holds its work up."""
    writer = LineWriter(echo)
    try:
        with redirect_echo(writer):
            yield
    finally:
        writer.close()
