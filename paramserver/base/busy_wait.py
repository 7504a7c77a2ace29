"""Decides when a short wait polls, instead of putting its thread to sleep.

Waking a thread and refilling its core's caches take as long as a small request itself. So a wait polls
if the one before it was shorter than `MAX_BUSY_WAIT`, and only for that long. Nobody thus polls across
a slow link, and a shard does not poll for a program that computes between its calls.
"""

import math
import os
from time import perf_counter

MAX_BUSY_WAIT = 0.001


class BusyWait:
    """A series of waits for the same thing, such as a client's next request."""

    def __init__(self) -> None:
        self._until = -math.inf
        self._was_short = False

    def begin(self) -> None:
        """Record that a wait begins."""
        self._until = perf_counter() + MAX_BUSY_WAIT

    def end(self) -> None:
        """Record that the wait is over."""
        self._was_short = perf_counter() < self._until
        self._until = -math.inf

    def should_poll(self) -> bool:
        """Return True if the waiter should poll once more, after other threads have had the core."""
        if not self._was_short or perf_counter() >= self._until:
            return False
        os.sched_yield()
        return True
