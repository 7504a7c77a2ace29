"""Non-blocking console output: a background thread writes, in case the terminal or pipe stalls."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from contextvars import copy_context

from paramserver.base.wording import echo, redirect_echo

MAX_LINES = 1000
"""Maximum number of queued lines; further lines are dropped."""
CLOSE_TIMEOUT = 2.0
"""Seconds that `LineWriter.close` waits for a stalled stream."""


class LineWriter:
    """Queues lines and passes them to ``write`` on a background thread; never blocks.

    The thread runs in a copy of the creator's `contextvars` context.
    """

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write
        # Must be reentrant: a finalizer or signal handler may write a line in the middle of
        # another put(), which would deadlock a `queue.Queue`.
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        run = copy_context().run
        self._thread = threading.Thread(target=run, args=(self._work,), name="lines", daemon=True)
        self._thread.start()

    def __call__(self, line: str) -> None:
        """Queue a line, or drop it if the queue is full."""
        if self._lines.qsize() < MAX_LINES:
            self._lines.put(line)

    def close(self) -> None:
        """Flush the queue, waiting at most `CLOSE_TIMEOUT` seconds."""
        self._lines.put(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _work(self) -> None:
        while (line := self._lines.get()) is not None:
            with contextlib.suppress(OSError, ValueError):  # the stream was closed
                self._write(line)


@contextlib.contextmanager
def nonblocking_echo() -> Iterator[None]:
    """Route `echo` through a `LineWriter` within this context, so a stalled stderr never blocks."""
    with contextlib.closing(LineWriter(echo)) as writer, redirect_echo(writer):
        yield
