"""Limits the time that a run spends on the checks that it repeats."""

from __future__ import annotations

import time
from collections.abc import Callable

TIME_SHARE = 0.01
"""The fraction of a run's time that the checks may take."""
FREE_SECONDS = 0.5
"""The checks may take this long, plus `TIME_SHARE` of the run's time."""
RESERVED_SHARE = 1 / 3
"""Each kind of check can get this part of the budget, so that a frequent one starves no other."""


class Budget:
    """Limits the share of a worker's time that is spent on repeated checks.

    Each worker measures its own time, so the workers must exchange the result of `allows` before they
    begin a check together.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._started = clock()
        self._spent: dict[str, float] = {}

    def allows(self, kind: str, expected_seconds: float = 0.0) -> bool:
        """Return True if there is time for a check of this kind."""
        allowed = FREE_SECONDS + TIME_SHARE * (self._clock() - self._started)
        if self._spent.get(kind, 0.0) + expected_seconds <= RESERVED_SHARE * allowed:
            return True
        return sum(self._spent.values()) + expected_seconds <= allowed

    def spend(self, kind: str, seconds: float) -> None:
        """Record the duration of a check."""
        self._spent[kind] = self._spent.get(kind, 0.0) + seconds
