"""The line search: finds how far to go along a direction, at one pass over the data a trial."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto

SUFFICIENT_DECREASE = 1e-4
"""The share of the decrease promised by the first slope that a step must bring (c1)."""

ROUNDING = 1e-6
"""Objectives that differ by no more than this share are compared by their slopes."""

MAX_TRIALS = 20
"""Passes that a search may cost."""

FARTHEST = 10.0
"""How far a trial may go beyond the last one, in multiples of the last advance."""

MARGIN = 0.1
"""A trial keeps this share of the last advance, or of the interval, between itself and known steps."""

SHRINKAGE = 2 / 3
"""Two trials must shrink the interval to this share, or the next one halves it."""


class Verdict(Enum):
    """What a trial has brought."""

    GO_ON = auto()
    ACCEPTED = auto()
    FAILED = auto()


@dataclass(frozen=True, slots=True)
class _Trial:
    step: float
    value: float
    slope: float


class LineSearch:
    """A search for a step that meets the strong Wolfe conditions.

    ``step`` is the one to try next, and the accepted one in the end; `take` is told what was there.
    ``flatness`` is the share of the first slope that may be left there (c2).

    Algorithms 3.5 and 3.6 of Nocedal and Wright, "Numerical Optimization" (2006), as one: the interval
    has no upper end until a trial encloses a minimum. Near an optimum, differences between objectives
    drown in rounding. There the slopes say how much lower a trial lies. That makes the first condition
    the approximate one of Hager and Zhang, "A new conjugate gradient method with guaranteed descent and
    an efficient line search" (2005). A step may then raise the objective, but not above ``ceiling``.
    """

    def __init__(self, objective: float, slope: float, first: float, flatness: float) -> None:
        self._start = self._low = self._before = _Trial(0.0, objective, slope)
        self._high = _Trial(math.inf, math.inf, math.nan)
        self.ceiling = objective + ROUNDING * abs(objective)
        self._flatness = flatness
        self._widths = (math.inf, math.inf)
        self._left = MAX_TRIALS
        self._last_resort = False
        self.step = first
        self.verdict = Verdict.GO_ON

    def __repr__(self) -> str:
        return f"<LineSearch: {self._low.step:g} to {self._high.step:g}, next {self.step:g}>"

    def take(self, objective: float, slope: float) -> None:
        """Take the objective and its slope along the direction at ``step``; set ``verdict``.

        Either may be infinite or NaN: then the next step is shorter.
        """
        self._left -= 1
        trial = _Trial(self.step, self._compared(objective, slope), slope)
        self.verdict = self._judge(trial)

    def _judge(self, trial: _Trial) -> Verdict:
        start, low, high = self._start, self._low, self._high
        if self._last_resort:
            return Verdict.ACCEPTED if trial.value < start.value else Verdict.FAILED
        promised = start.value + SUFFICIENT_DECREASE * trial.step * start.slope
        if trial.value > promised or trial.value >= low.value:
            self._high = trial
        elif abs(trial.slope) <= -self._flatness * start.slope:
            return Verdict.ACCEPTED
        else:
            if trial.slope * (high.step - low.step) >= 0:
                self._high = low
            self._before, self._low = low, trial
        return self._choose()

    def _compared(self, objective: float, slope: float) -> float:
        """Return the objective to compare with others: by the slopes if it differs by rounding only."""
        if not math.isfinite(objective) or not math.isfinite(slope):
            return math.inf
        start, rounding = self._start.value, self.ceiling - self._start.value
        change = self.step * (self._start.slope + slope) / 2
        if max(abs(objective - start), abs(change)) <= rounding:
            return start + change
        return objective

    def _choose(self) -> Verdict:
        """Choose the next step; the last one goes back to the lowest point found, if there is one."""
        closed = self._high.step == self._low.step
        if self._left == 0 or (closed and self._low is self._start):
            return Verdict.FAILED
        if closed or (self._left == 1 and self._low is not self._start):
            self.step, self._last_resort = self._low.step, True
        elif math.isinf(self._high.step):
            self.step = self._extrapolated()
        else:
            self.step = self._interpolated()
        return Verdict.GO_ON

    def _extrapolated(self) -> float:
        advance = self._low.step - self._before.step
        beyond = _cubic_minimum(self._before, self._low) - self._low.step
        if not beyond > 0:
            beyond = math.inf
        return self._low.step + min(max(beyond, MARGIN * advance), FARTHEST * advance)

    def _interpolated(self) -> float:
        low, width = self._low.step, self._high.step - self._low.step
        before_last, last = self._widths
        self._widths = last, abs(width)
        if math.isinf(self._high.value):
            return MARGIN * width if self._low is self._start else low + width / 2
        share = (_cubic_minimum(self._low, self._high) - low) / width
        if math.isnan(share) or abs(width) > SHRINKAGE * before_last:
            share = 0.5
        return low + width * min(max(share, MARGIN), 1 - MARGIN)


def _cubic_minimum(a: _Trial, b: _Trial) -> float:
    """Return where the cubic through two trials has its minimum, NaN if it has none.

    Equation 3.59 of Nocedal and Wright.
    """
    width = b.step - a.step
    bend = a.slope + b.slope - 3 * (b.value - a.value) / width
    square = bend * bend - a.slope * b.slope
    if not square >= 0:
        return math.nan
    root = math.copysign(math.sqrt(square), width)
    divisor = b.slope - a.slope + 2 * root
    return b.step - width * (b.slope + root - bend) / divisor if divisor else math.nan
