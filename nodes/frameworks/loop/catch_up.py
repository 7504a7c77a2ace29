"""Compares the speed at which a newcomer draws batches with that of the members. No I/O."""

from __future__ import annotations

from typing import NamedTuple

MAX_LAG = 0.1
"""A newcomer has caught up once it can draw the batches that it lacks within this many seconds."""
MIN_GAIN = 0.1
"""In a loop of unknown length, a newcomer must be faster than the members by this fraction."""
MIN_SECONDS = 5.0
"""The minimum time for which a newcomer observes the members before it gives up, in seconds."""
MIN_BATCHES = 4
"""The minimum number of batches that the members must draw before a newcomer gives up."""
MIN_FRACTION = 0.1
"""The fraction of the members' remaining batches that a newcomer observes before it gives up.

The members may pause now and then, as for a validation, so a short sample could mislead.
"""


class _Sample(NamedTuple):
    time: float
    own: int
    members: int


class CatchUpEstimate:
    """Tells from the numbers of drawn batches whether a newcomer has caught up, or never will.

    Args:
        length: The number of batches after which the members' loop ends, if that is known.
    """

    def __init__(self, length: int | None) -> None:
        self._length = length
        self._first: _Sample | None = None
        self._last = _Sample(0.0, 0, 0)

    def record(self, now: float, own: int, members: int) -> None:
        """Record how many batches the newcomer and the members have drawn."""
        sample = _Sample(now, own, members)
        if self._first is None or own < self._last.own:  # a replay may return to an earlier mark
            self._first = sample
        self._last = sample

    @property
    def lag(self) -> int:
        """The number of batches that the newcomer lacks."""
        return self._last.members - self._last.own

    @property
    def has_caught_up(self) -> bool:
        """True if the newcomer lacks one batch at most, or can draw the rest within `MAX_LAG`."""
        seconds, own, _ = self._change()
        return self.lag <= 1 or self.lag * seconds < MAX_LAG * own

    @property
    def is_too_slow(self) -> bool:
        """True if the newcomer does not gain on the members, or too little to reach them in time."""
        seconds, own, members = self._change()
        if seconds < MIN_SECONDS or members < MIN_BATCHES or self.has_caught_up:
            return False
        gain = own - members
        if self._length is None:
            return gain < MIN_GAIN * members
        remaining = self._length - self._last.members
        return members >= MIN_FRACTION * remaining and gain * remaining < self.lag * members

    def _change(self) -> _Sample:
        last = self._last
        first = self._first or last
        return _Sample(last.time - first.time, last.own - first.own, last.members - first.members)
