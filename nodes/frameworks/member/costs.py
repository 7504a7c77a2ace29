"""Measures what a script's steps cost a worker, whatever its share of the examples. No I/O."""

from __future__ import annotations

from collections import deque
from statistics import median_low

from paramserver.scheduler.messages import Speed

UNTYPICAL_STEPS = 2
"""The first steps of a process are left out. They contain its set-up, its seek and its checks."""
RECENT_STEPS = 7
"""The number of steps whose median is a typical step."""


class StepCosts:
    """Measures the fields ``fixed``, ``periodic``, ``payload`` and ``step`` of a worker's `Speed`.

    The run cannot see what a script does between its collectives. So the time of a typical step counts
    as fixed, and all further time as periodic. That is averaged over the life of the process, because
    the next validation may be hours away.

    Attributes:
        seconds: The worker's own time in the current step so far. The caller adds to it.
        payload: The bytes of that step's arrays so far. The caller adds to it too.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self.payload = 0
        self._steps = 0
        self._ended_at = 0.0
        self._excess = 0.0
        self._recent: deque[Speed] = deque(maxlen=RECENT_STEPS)

    def end_step(self, now: float) -> None:
        """Record the end of a step."""
        self._steps += 1
        if self._steps > UNTYPICAL_STEPS:
            step = now - self._ended_at
            self._recent.append(Speed(step=step, fixed=self.seconds, payload=self.payload))
            self._excess += self.seconds - self._fixed
        self._ended_at = now
        self.seconds = 0.0
        self.payload = 0

    @property
    def _fixed(self) -> float:
        """The median time that the recent steps have spent in the script's own code."""
        return max(median_low(one.fixed for one in self._recent), 0.0)

    def add_to(self, speed: Speed) -> Speed:
        """Return ``speed`` with these measurements, if there are any yet."""
        if not self._recent:
            return speed
        return speed._replace(
            step=median_low(one.step for one in self._recent),
            fixed=self._fixed,
            periodic=max(self._excess, 0.0) / (self._steps - UNTYPICAL_STEPS),
            payload=median_low(one.payload for one in self._recent),
        )
