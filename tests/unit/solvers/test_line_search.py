"""The line search, on random functions of one variable."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nodes.solvers.line_search import MAX_TRIALS, SUFFICIENT_DECREASE, LineSearch, Verdict

Function = Callable[[float], tuple[float, float]]
FLATNESS = st.sampled_from([0.1, 0.4, 0.9])
FIRST = st.floats(-4, 4).map(lambda exponent: 10.0**exponent)


def searched(function: Function, first: float, flatness: float) -> tuple[LineSearch, int]:
    value, slope = function(0.0)
    search, trials = LineSearch(value, slope, first, flatness), 0
    while search.verdict is Verdict.GO_ON:
        assert search.step > 0
        search.take(*function(search.step))
        trials += 1
        assert trials <= MAX_TRIALS
    return search, trials


@st.composite
def wavy_functions(draw: st.DrawFn) -> Function:
    """Waves on a parabola: many minima, one slope that descends at 0."""
    waves = draw(
        st.lists(
            st.tuples(st.floats(0.1, 3), st.floats(0.1, 5), st.floats(0, 2 * math.pi)), max_size=4
        )
    )
    bend, descent = draw(st.floats(0.01, 10)), draw(st.floats(0.1, 10))
    tilt = -descent - sum(high * often * math.cos(shift) for high, often, shift in waves)

    def function(x: float) -> tuple[float, float]:
        value, slope = bend * x * x / 2 + tilt * x, bend * x + tilt
        for high, often, shift in waves:
            value += high * math.sin(often * x + shift)
            slope += high * often * math.cos(often * x + shift)
        return value, slope

    return function


@given(wavy_functions(), FIRST, FLATNESS)
def test_an_accepted_step_is_lower_and_meets_the_conditions(
    function: Function, first: float, flatness: float
) -> None:
    search, trials = searched(function, first, flatness)
    (before, slope), (after, slope_there) = function(0.0), function(search.step)
    assert search.verdict is Verdict.ACCEPTED
    assert after <= before
    if trials < MAX_TRIALS:
        assert abs(slope_there) <= -flatness * slope
        assert after <= before + SUFFICIENT_DECREASE * search.step * slope + 1e-6 * abs(before)


@given(st.floats(-6, 6), FIRST, FLATNESS)
def test_a_parabola_takes_few_trials_once_its_scale_is_known(
    exponent: float, first: float, flatness: float
) -> None:
    bend = 10.0**exponent
    search, trials = searched(lambda x: (bend * x * x / 2 - x, bend * x - 1), first, flatness)
    assert search.verdict is Verdict.ACCEPTED
    assert trials <= 3 + abs(math.log10(first * bend))


@given(st.floats(-9, -7), st.floats(-1, 1), FLATNESS)
def test_slopes_decide_if_the_decrease_drowns_in_rounding(
    exponent: float, first: float, flatness: float
) -> None:
    depth = 10.0**exponent

    def function(x: float) -> tuple[float, float]:
        return float(np.float32(1 + depth * (x * x / 2 - x))), depth * (x - 1)

    search, trials = searched(function, 10.0**first, flatness)
    assert search.verdict is Verdict.ACCEPTED
    assert abs(search.step - 1) <= flatness + 1e-9
    assert function(search.step)[0] <= search.ceiling
    assert trials <= 3


@pytest.mark.parametrize("outside", [math.inf, math.nan, -math.inf])
def test_a_trial_that_is_not_finite_shortens_the_step(outside: float) -> None:
    def function(x: float) -> tuple[float, float]:
        return (-math.log(1 - x) - 2 * x, 1 / (1 - x) - 2) if x < 1 else (outside, math.nan)

    search, trials = searched(function, 1000.0, 0.1)
    assert search.verdict is Verdict.ACCEPTED
    assert search.step == pytest.approx(0.5, abs=0.05)
    assert trials < 10


def test_a_slope_without_a_lower_point_ends_the_search() -> None:
    search, trials = searched(lambda x: (x, -1.0 if x == 0 else 1.0), 1.0, 0.9)
    assert search.verdict is Verdict.FAILED
    assert trials == MAX_TRIALS
