"""Divides a worker's time into compute, network and waiting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal

Activity = Literal["compute", "network"]


class Stopwatch:
    """Divides a worker's time into computing, network and waiting, even when these overlap.

    A transfer costs no time while the device computes, so compute takes precedence over network.
    Time without an activity is waiting.

    Args:
        clock: Returns monotonic time in seconds.
        record: Called with each interval, as in ``record(network=0.2)``.
    """

    def __init__(self, clock: Callable[[], float], record: Callable[..., None]) -> None:
        self._clock = clock
        self._record = record
        self._active = Counter[Activity]()
        self._since: float | None = None

    def start(self) -> None:
        """Start or resume attributing the worker's time to computing, the network or waiting."""
        self.lap()
        self._since = self._clock()

    def stop(self) -> None:
        """Record the time that has passed, and stop measuring until `start` is called again."""
        self.lap()
        self._since = None

    @contextmanager
    def measure(self, activity: Activity) -> Iterator[None]:
        """Mark an activity as in progress for the duration of a ``with`` block."""
        self.lap()
        self._active[activity] += 1
        try:
            yield
        finally:
            self.lap()
            self._active[activity] -= 1

    def lap(self) -> None:
        """Attribute the time since the last call to the current activity, unless stopped."""
        if self._since is not None:
            now = self._clock()
            active = self._active
            if active["compute"]:
                use = "compute"
            elif active["network"]:
                use = "network"
            else:
                use = "waiting"
            self._record(**{use: now - self._since})
            self._since = now
