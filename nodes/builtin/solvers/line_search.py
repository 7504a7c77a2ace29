"""A line search for the step size. Each trial costs one pass over the data."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, auto

SUFFICIENT_DECREASE = 1e-4
"""The parameter c1 of the Armijo (sufficient decrease) condition."""

ROUNDING_TOLERANCE = 1e-6
"""The relative difference below which two objective values may differ only by rounding.

Within this tolerance, the line search estimates the change in the objective from the slopes.
"""

MAX_TRIALS = 20
"""The maximum number of function evaluations per search."""

MAX_EXTRAPOLATION = 10.0
"""The longest extrapolation, as a multiple of the previous increase in step size."""

SAFEGUARD_MARGIN = 0.1
"""The minimum distance between a new trial step size and the earlier ones, as a fraction.

When the search interpolates, it is a fraction of the bracket's width. When the search extrapolates, it
is a fraction of the last increase in step size.
"""

SHRINKAGE = 2 / 3
"""The fraction of its width to which the bracket must shrink within two trials.

The bracket is the interval of step sizes that contains a minimum. If it shrinks more slowly, the next
trial bisects it.
"""


class SearchStatus(Enum):
    """The state of a line search after a trial."""

    CONTINUE = auto()
    ACCEPTED = auto()
    FAILED = auto()


@dataclass(frozen=True, slots=True)
class _Trial:
    step: float
    value: float
    slope: float


class LineSearch:
    """A search for a step size that satisfies the strong Wolfe conditions. It does no I/O.

    Evaluate the objective at `step` and call `update`, until `status` is no longer CONTINUE.

    This combines algorithms 3.5 and 3.6 of Nocedal and Wright 2006, "Numerical Optimization": the
    bracket is unbounded until a trial encloses a minimum. Near an optimum, differences in the
    objective are lost to rounding, so the decrease is estimated from the slopes: the approximate
    Wolfe condition of Hager and Zhang 2005, "A new conjugate gradient method with guaranteed
    descent and an efficient line search".

    Args:
        objective: The objective at step size 0.
        slope: The directional derivative at step size 0; must be negative.
        initial_step: The first step size to try.
        c2: The curvature parameter: the accepted slope is at most `c2 * |slope|` in magnitude.

    Attributes:
        step: The next step size to try or, finally, the accepted one.
        status: The state after the last trial.
        ceiling: The highest objective of an accepted step; rounding can put it above `objective`.
    """

    def __init__(self, objective: float, slope: float, initial_step: float, c2: float) -> None:
        self._start = self._low = self._before = _Trial(0.0, objective, slope)
        self._high = _Trial(math.inf, math.inf, math.nan)
        self.ceiling = objective + ROUNDING_TOLERANCE * abs(objective)
        self._flatness = c2
        self._widths = (math.inf, math.inf)
        self._trials_left = MAX_TRIALS
        self._final_trial = False
        self.step = initial_step
        self.status = SearchStatus.CONTINUE

    def update(self, objective: float, slope: float) -> None:
        """Record the objective and its directional derivative at `step`, and advance the search.

        Afterward, `status` tells whether to continue, and `step` is the next step size to try.

        If either value is infinite or NaN, the next step is shorter.
        """
        self._trials_left -= 1
        trial = _Trial(self.step, self._effective_value(objective, slope), slope)
        self.status = self._advance(trial)

    def _advance(self, trial: _Trial) -> SearchStatus:
        start = self._start
        low = self._low
        high = self._high
        if self._final_trial:
            return SearchStatus.ACCEPTED if trial.value < start.value else SearchStatus.FAILED
        armijo_bound = start.value + SUFFICIENT_DECREASE * trial.step * start.slope
        if trial.value > armijo_bound or trial.value >= low.value:
            self._high = trial
        elif abs(trial.slope) <= -self._flatness * start.slope:
            return SearchStatus.ACCEPTED
        else:
            if trial.slope * (high.step - low.step) >= 0:
                self._high = low
            self._before = low
            self._low = trial
        return self._choose_step()

    def _effective_value(self, objective: float, slope: float) -> float:
        """Return the objective value by which the current trial is compared with the others.

        This is normally `objective`. If its difference from the starting value is within rounding
        error, the value is estimated from the slopes instead. A trial that overflowed has the value
        infinity.
        """
        if not math.isfinite(objective) or not math.isfinite(slope):
            return math.inf
        start = self._start.value
        rounding = self.ceiling - self._start.value
        change = self.step * (self._start.slope + slope) / 2
        if max(abs(objective - start), abs(change)) <= rounding:
            return start + change
        return objective

    def _choose_step(self) -> SearchStatus:
        """Set `step` to the next step size to try, and return the search's status.

        When the trials run out or the bracket closes, one final trial evaluates the best step size
        found so far. The search fails if no step size improved on the starting point.
        """
        closed = self._high.step == self._low.step
        if self._trials_left == 0 or (closed and self._low is self._start):
            return SearchStatus.FAILED
        if closed or (self._trials_left == 1 and self._low is not self._start):
            self.step = self._low.step
            self._final_trial = True
        elif math.isinf(self._high.step):
            self.step = self._extrapolate()
        else:
            self.step = self._interpolate()
        return SearchStatus.CONTINUE

    def _extrapolate(self) -> float:
        advance = self._low.step - self._before.step
        beyond = _cubic_minimum(self._before, self._low) - self._low.step
        if not beyond > 0:
            beyond = math.inf
        return self._low.step + min(
            max(beyond, SAFEGUARD_MARGIN * advance), MAX_EXTRAPOLATION * advance
        )

    def _interpolate(self) -> float:
        low = self._low.step
        width = self._high.step - self._low.step
        before_last, last = self._widths
        self._widths = last, abs(width)
        if math.isinf(self._high.value):
            return SAFEGUARD_MARGIN * width if self._low is self._start else low + width / 2
        fraction = (_cubic_minimum(self._low, self._high) - low) / width
        if math.isnan(fraction) or abs(width) > SHRINKAGE * before_last:
            fraction = 0.5
        return low + width * min(max(fraction, SAFEGUARD_MARGIN), 1 - SAFEGUARD_MARGIN)


def _cubic_minimum(a: _Trial, b: _Trial) -> float:
    """Return the minimizer of the cubic that interpolates two trials, or NaN if it has none.

    This is equation 3.59 of Nocedal and Wright 2006.
    """
    width = b.step - a.step
    d1 = a.slope + b.slope - 3 * (b.value - a.value) / width
    discriminant = d1 * d1 - a.slope * b.slope
    if not discriminant >= 0:
        return math.nan
    d2 = math.copysign(math.sqrt(discriminant), width)
    divisor = b.slope - a.slope + 2 * d2
    return b.step - width * (b.slope + d2 - d1) / divisor if divisor else math.nan
