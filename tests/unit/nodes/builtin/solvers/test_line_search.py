"""The line search, on random functions of one variable."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.builtin.solvers.line_search import (
    MAX_TRIALS,
    SUFFICIENT_DECREASE,
    LineSearch,
    SearchStatus,
)

Function = Callable[[float], tuple[float, float]]
C2 = st.sampled_from([0.1, 0.4, 0.9])
INITIAL_STEP = st.floats(-4, 4).map(lambda exponent: 10.0**exponent)


def run_search(function: Function, first: float, c2: float) -> tuple[LineSearch, int]:
    value, slope = function(0.0)
    search = LineSearch(value, slope, first, c2)
    trials = 0
    while search.status is SearchStatus.CONTINUE:
        assert search.step > 0
        search.update(*function(search.step))
        trials += 1
        assert trials <= MAX_TRIALS
    return search, trials


@st.composite
def wavy_functions(draw: st.DrawFn) -> Function:
    """Sine waves on a parabola: many local minima, and a negative slope at 0."""
    waves = draw(
        st.lists(
            st.tuples(st.floats(0.1, 3), st.floats(0.1, 5), st.floats(0, 2 * math.pi)), max_size=4
        )
    )
    curvature = draw(st.floats(0.01, 10))
    descent = draw(st.floats(0.1, 10))
    tilt = -descent - sum(
        amplitude * frequency * math.cos(shift) for amplitude, frequency, shift in waves
    )

    def function(x: float) -> tuple[float, float]:
        value = curvature * x * x / 2 + tilt * x
        slope = curvature * x + tilt
        for amplitude, frequency, shift in waves:
            value += amplitude * math.sin(frequency * x + shift)
            slope += amplitude * frequency * math.cos(frequency * x + shift)
        return value, slope

    return function


@given(wavy_functions(), INITIAL_STEP, C2)
def test_accepted_step_satisfies_wolfe_conditions(
    function: Function, first: float, c2: float
) -> None:
    search, trials = run_search(function, first, c2)
    before, slope = function(0.0)
    after, slope_after = function(search.step)
    assert search.status is SearchStatus.ACCEPTED
    assert after <= before
    if trials < MAX_TRIALS:
        assert abs(slope_after) <= -c2 * slope
        assert after <= before + SUFFICIENT_DECREASE * search.step * slope + 1e-6 * abs(before)


@given(st.floats(-6, 6), INITIAL_STEP, C2)
def test_parabola_needs_few_trials(exponent: float, first: float, c2: float) -> None:
    curvature = 10.0**exponent
    search, trials = run_search(lambda x: (curvature * x * x / 2 - x, curvature * x - 1), first, c2)
    assert search.status is SearchStatus.ACCEPTED
    assert trials <= 3 + abs(math.log10(first * curvature))


@given(st.floats(-9, -7), st.floats(-1, 1), C2)
def test_slopes_decide_when_decrease_is_below_rounding_error(
    exponent: float, first: float, c2: float
) -> None:
    depth = 10.0**exponent

    def function(x: float) -> tuple[float, float]:
        return float(np.float32(1 + depth * (x * x / 2 - x))), depth * (x - 1)

    search, trials = run_search(function, 10.0**first, c2)
    assert search.status is SearchStatus.ACCEPTED
    assert abs(search.step - 1) <= c2 + 1e-9
    assert function(search.step)[0] <= search.ceiling
    assert trials <= 3


@pytest.mark.parametrize("outside", [math.inf, math.nan, -math.inf])
def test_non_finite_trial_shortens_the_step(outside: float) -> None:
    def function(x: float) -> tuple[float, float]:
        return (-math.log(1 - x) - 2 * x, 1 / (1 - x) - 2) if x < 1 else (outside, math.nan)

    search, trials = run_search(function, 1000.0, 0.1)
    assert search.status is SearchStatus.ACCEPTED
    assert search.step == pytest.approx(0.5, abs=0.05)
    assert trials < 10


def test_search_fails_if_no_step_decreases_the_objective() -> None:
    search, trials = run_search(lambda x: (x, -1.0 if x == 0 else 1.0), 1.0, 0.9)
    assert search.status is SearchStatus.FAILED
    assert trials == MAX_TRIALS
