"""Limits the time that a run spends on comparing its workers' state."""

from __future__ import annotations

import time

TIME_SHARE = 0.01
"""The fraction of a run's time that one kind of comparison may take."""
FREE_SECONDS = 0.5
"""The comparisons may take this long, plus `TIME_SHARE` of the run's time."""


class Budget:
    """Limits the share of a worker's time that is spent on one kind of comparison.

    Each worker measures its own time, so the workers must exchange the result of `allows` before they
    begin a comparison together.
    """

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._spent = 0.0

    def allows(self) -> bool:
        """Return True if there is time for a further comparison."""
        return self._spent <= FREE_SECONDS + TIME_SHARE * (time.monotonic() - self._started)

    def spend(self, seconds: float) -> None:
        """Record the duration of a comparison."""
        self._spent += seconds
