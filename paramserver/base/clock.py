"""Clocks: what gives the time, and a time that stands still while this process does."""

from __future__ import annotations

from collections.abc import Callable

Clock = Callable[[], float]
"""Returns the time in seconds: of a monotonic clock, unless a docstring names another."""


class PauseAwareClock:
    """Counts the time in which this process ran.

    A process that is frozen, suspended or starved hears no other. So that time says nothing about
    others, and must not count against them when the process goes on.

    A process that runs reads this clock every ``longest`` seconds at least. What passed beyond that
    between two readings was a stall; ``stalled`` is the sum of all stalls. Times are seconds of a
    monotonic clock given by the caller as ``now``.
    """

    def __init__(self, now: float, longest: float) -> None:
        self._longest = longest
        self._last = now
        self.stalled = 0.0

    def __repr__(self) -> str:
        return f"<PauseAwareClock, {self.stalled:.1f} s stalled>"

    def read(self, now: float) -> float:
        """Return ``now`` less all stalls until then."""
        self.stalled += max(now - self._last - self._longest, 0.0)
        self._last = now
        return now - self.stalled
