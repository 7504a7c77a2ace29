"""Decides when a host measures its link. No I/O.

The host's traffic earns a credit of bytes, which pays for routine measurements. A sign of a change
causes a measurement even without credit. The debt then delays the routine ones, and makes the host
less sensitive to its step time, so that noisy steps cannot cause much traffic.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Literal

from paramserver.scheduler.messages import ReportLinkReply

BUDGET = 0.005
"""The fraction of a peer's traffic that routine measurements may add."""
USUAL_COST = 3e6
"""The bytes of one measurement of a gigabit link."""
MAX_CREDIT = 8 * USUAL_COST
MIN_INTERVAL = 10.0
SPARE_INTERVAL = 20.0
STEP_CHANGE = 1.15
"""The factor by which the duration of steps must change to suggest that the link has changed."""
STEP_CHANGE_PER_DEBT = 0.15
"""The amount by which each recent check raises the `STEP_CHANGE` that triggers the next one.

A run with erratic steps therefore triggers fewer and fewer checks. The effect of a check fades as the
peer sends more traffic; see `BUDGET`.
"""
MAX_DOUBTS = 2
"""How often a host repeats a measurement that is far below another host's."""

Occasion = Literal["measure", "check"]
"""A check is a short measurement, which only tells whether a full one is needed."""


class LinkSchedule:
    """Follows a host's traffic and its run's step time. Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._credit = 0.0
        self._debt = 0.0  # each check adds `USUAL_COST`
        self._measured_at = -math.inf
        self._steps: deque[float] = deque(maxlen=2)
        self._usual_step = 0.0
        self._doubts = 0

    @property
    def largest_transfer(self) -> int:
        """The size in bytes of the largest transfer that a measurement may use.

        Rates above a gigabit need larger transfers, which fit in the `BUDGET` only of a busy peer.
        """
        return 4 << 20 if self._credit >= MAX_CREDIT / 2 else 1 << 20

    def record_traffic(self, size: int) -> None:
        """Record that the peer has sent ``size`` more bytes."""
        self._credit = min(self._credit + BUDGET * size, MAX_CREDIT)
        self._debt = max(self._debt - BUDGET * size, 0.0)

    def record_measurement(self, occasion: Occasion, cost: int, now: float) -> None:
        """Record a measurement that has moved ``cost`` bytes."""
        self._credit = max(self._credit - cost, -USUAL_COST)
        self._measured_at = now
        if occasion == "check":
            self._debt += USUAL_COST

    def next_occasion(
        self, run: ReportLinkReply, now: float, *, is_known: bool, is_slow: bool
    ) -> Occasion | None:
        """Return "measure" or "check" if the link is due for either, and otherwise None.

        Args:
            run: The reply.
            now: The current time.
            is_known: True if the link has been measured.
            is_slow: True if it has seemed much slower than another host's.
        """
        age = now - self._measured_at
        change = self._step_change(run.step)
        if not is_slow:
            self._doubts = 0
        if self._credit >= USUAL_COST and age >= MIN_INTERVAL:
            return "measure"
        if run.saves_traffic:
            return None
        if not is_known:
            return "measure" if age >= MIN_INTERVAL else None
        if run.is_spare:
            return "measure" if age >= SPARE_INTERVAL else None
        if is_slow and self._doubts < MAX_DOUBTS and age >= self._doubts * MIN_INTERVAL:
            self._doubts += 1
            return "measure"
        if change == "faster" and is_slow:
            return "measure"
        return "check" if change == "slower" else None

    def _step_change(self, step: float) -> Literal["slower", "faster"] | None:
        """Record a step's duration, and return whether steps have become "slower" or "faster".

        The result is None unless the last two durations both differ clearly from the usual one.
        """
        if not step:
            return None
        self._steps.append(step)
        self._usual_step = self._usual_step or step
        factor = STEP_CHANGE + STEP_CHANGE_PER_DEBT * self._debt / USUAL_COST
        if min(self._steps) > factor * self._usual_step:
            self._usual_step = step
            return "slower"
        if max(self._steps) < self._usual_step / STEP_CHANGE:
            self._usual_step = max(self._steps)
            return "faster"
        return None
