"""Time sources, including one that excludes pauses of this process."""

from __future__ import annotations

from collections.abc import Callable

Clock = Callable[[], float]
"""A function that returns the time in seconds; monotonic unless documented otherwise."""


class PauseAwareClock:
    """A clock that excludes the time during which this process was paused.

    A process that is stopped, suspended or starved of CPU receives no messages, so that time must
    not count toward the timeouts of other peers.

    Args:
        now: Current monotonic time in seconds.
        max_interval: The caller calls `read` at least this often, in seconds. Any time beyond that
            between two calls counts as a pause.

    Attributes:
        stalled: Total seconds of all pauses so far.
    """

    def __init__(self, now: float, max_interval: float) -> None:
        self._max_interval = max_interval
        self._last = now
        self.stalled = 0.0

    def read(self, now: float) -> float:
        """Return the time ``now``, minus the seconds for which this process has been paused so far.

        A pause is detected as an unusually long gap between two calls.
        """
        self.stalled += max(now - self._last - self._max_interval, 0.0)
        self._last = now
        return now - self.stalled
