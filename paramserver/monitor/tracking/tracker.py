"""An event sink that writes curves on a thread of its own, so that training never waits for it."""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from paramserver.base import echo
from paramserver.monitor.tracking.curves import Curves, Points
from paramserver.training import Event

MAX_QUEUED = 20_000
"""The most `Points` that wait for a slow writer; further ones are dropped."""
WRITE_INTERVAL = 1.0
"""Seconds between two writes, so that each carries a batch."""
FLUSH_TIMEOUT = 30.0
"""Seconds that a writer gets to finish after the run has ended."""
NOTICE_AFTER = 3.0


class Writer(Protocol):
    """The interface of a destination for a run's metric curves, such as TensorBoard or MLflow.

    All methods are called on one background thread, and may block or raise.

    Attributes:
        name: The destination's name in messages to the user.
    """

    name: str

    def write(self, batch: Sequence[Points]) -> None:
        """Store a batch of metric points. If the call fails, later batches are still passed to it."""

    def finish(self, status: str) -> None:
        """Record that the run is "done", "stopped" or "failed", and release any resources."""


class Tracker:
    """An event sink that passes a run's curves to a `Writer`. Call `close` after the run.

    If the writer fails or falls behind, points are dropped, and the user is warned once.

    Args:
        writer: The destination of the curves. It is not called before the first event.
        warn: Called with the warning, on the thread that delivers the events or that calls `close`.
        limit: The maximum number of `Points` that may be queued for the writer.
    """

    def __init__(
        self, writer: Writer, warn: Callable[[str], None] = echo, limit: int = MAX_QUEUED
    ) -> None:
        self._writer = writer
        self._warn = warn
        self._limit = limit
        self._curves = Curves()
        self._queue: deque[Points] = deque()
        self._status: str | None = "failed"
        self._ended = threading.Event()
        self._problem: str | None = None
        self._warned = False
        # A daemon, so that a hung server cannot keep the process alive.
        self._thread = threading.Thread(target=self._work, name=writer.name, daemon=True)

    def __call__(self, event: Event) -> None:
        """Queue the points of an event. Never blocks."""
        self._add(self._curves.points(event, time.time()))
        if event["kind"] == "end":
            self.end(event["result"].status)

    def replay(self, line: Mapping[str, Any]) -> None:
        """Queue the points of one line in a detached run's event log.

        The run then counts as still running until `end` is called.
        """
        self._status = None
        self._add(self._curves.logged_points(line))

    def end(self, status: str) -> None:
        """Record that the run has ended with ``status``."""
        self._status = status
        self._ended.set()
        self._add(None)

    def _add(self, points: Points | None) -> None:
        if points is not None:
            if len(self._queue) < self._limit:
                self._queue.append(points)
            else:
                self._problem = self._problem or "it is too slow"
        if self._thread.ident is None:
            self._thread.start()
        self._report()

    def close(self, timeout: float = FLUSH_TIMEOUT) -> None:
        """Wait up to ``timeout`` seconds for the writer to finish."""
        self._ended.set()
        if self._thread.ident is None:
            return
        self._thread.join(min(NOTICE_AFTER, timeout))
        if self._thread.is_alive() and timeout > NOTICE_AFTER:
            echo(f"waiting up to {timeout:g} s for {self._writer.name}")
            self._thread.join(timeout - NOTICE_AFTER)
        if self._thread.is_alive():
            self._problem = self._problem or f"it did not finish within {timeout:g} s"
        self._report()

    def _report(self) -> None:
        if self._problem is not None and not self._warned:
            self._warned = True
            self._warn(
                f"{self._writer.name} lacks points of this run, which is not affected (see its "
                f"events.jsonl): {self._problem}"
            )

    def _work(self) -> None:
        while not self._ended.is_set():
            self._attempt(self._write)
            self._ended.wait(WRITE_INTERVAL)
        self._attempt(self._write)
        if (status := self._status) is not None:
            self._attempt(lambda: self._writer.finish(status))

    def _write(self) -> None:
        if batch := [self._queue.popleft() for _ in range(len(self._queue))]:
            self._writer.write(batch)

    def _attempt(self, action: Callable[[], None]) -> None:
        try:
            action()
        except Exception as error:  # a third party's, of any type
            text = re.sub(r"(?<=://)\S*@", "", " ".join(str(error).split()))  # a URL's password
            self._problem = self._problem or text[:200] or type(error).__name__
