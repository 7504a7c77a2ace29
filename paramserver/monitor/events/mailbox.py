"""Hands a run's events from its event loop to a thread that may be slow."""

from __future__ import annotations

import copy
import threading
from collections import deque

from paramserver.training import Event, Gap

MAX_EVENTS = 10_000


class Mailbox:
    """An event sink that never blocks, and whose events another thread takes with `get`.

    A reader that falls behind gets only the latest ``progress`` event. Beyond ``limit`` unread
    events, a ``gap`` event counts the dropped ones. The ``end`` event is never dropped.
    """

    def __init__(self, limit: int = MAX_EVENTS) -> None:
        self._limit = limit
        self._events: deque[Event] = deque()
        self._progress: Event | None = None
        self._closed = False
        self._changed = threading.Condition()

    def __call__(self, event: Event) -> None:
        """Queue an event."""
        with self._changed:
            events = self._events
            if event["kind"] == "progress":
                self._progress = event
            elif event["kind"] == "end":
                events.extend(filter(None, (self._progress, event)))
                self._progress = None
            elif len(events) < self._limit:
                events.append(event)
            else:
                missed = event["missed"] if event["kind"] == "gap" else 1
                last = events[-1]
                if last["kind"] == "gap":
                    missed += last["missed"]
                    events.pop()
                events.append(Gap(kind="gap", missed=missed))
            self._changed.notify()

    def close(self) -> None:
        """End the stream of events: `get` returns None once the queued events have been read."""
        with self._changed:
            self._closed = True
            self._changed.notify()

    def get(self) -> Event | None:
        """Wait for the next event, and return a copy that the reader may change; None at the end."""
        with self._changed:
            self._changed.wait_for(lambda: self._events or self._progress or self._closed)
            event: Event | None
            if self._events:
                event = self._events.popleft()
            else:
                event = self._progress
                self._progress = None
        return copy.deepcopy(event)
