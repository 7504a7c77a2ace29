"""The division of a step's microbatches by speed."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.scheduler.dispatch.balancing import TOLERANCE, TOLERANCE_SECONDS, balance
from paramserver.scheduler.messages import Speed


def makespan(speeds: Sequence[Speed], counts: Sequence[int]) -> float:
    """Return the seconds of a step in which each worker pushes one sum and pulls the weights."""
    pairs = zip(speeds, counts, strict=True)
    return max(8 * count * speed.example + 2 * speed.transfer for speed, count in pairs if count)


@given(
    st.lists(
        st.builds(Speed, st.floats(0, 1), st.sampled_from([0.0, 0.0, 0.5])), min_size=1, max_size=4
    ),
    st.integers(1, 7),
)
def test_shares_are_nearly_the_best_possible(speeds: list[Speed], microbatches: int) -> None:
    every = product(range(microbatches + 1), repeat=len(speeds))
    best = min(makespan(speeds, counts) for counts in every if sum(counts) == microbatches)
    counts, seconds = balance(speeds, microbatches, 8)
    assert sum(counts) == microbatches
    assert makespan(speeds, counts) <= seconds + 1e-9
    further_subtrees = 2 * max(speed.transfer for speed in speeds)
    assert seconds <= (best + further_subtrees) * (1 + TOLERANCE) + TOLERANCE_SECONDS + 1e-9


@pytest.mark.parametrize(
    ("speeds", "microbatches", "counts"),
    [
        ([Speed(1.0), Speed(3.0)], 8, [6, 2]),
        ([Speed(10.0), Speed(1.0)], 8, [0, 8]),  # it would only delay the step
        ([Speed(1.0, 20.0), Speed(1.0)], 8, [0, 8]),  # so would its link
        ([Speed(0.1, 0.3), Speed(0.1, 0.1)], 2, [1, 1]),  # noise in the transfer times
        ([Speed(0.03, 0.025), Speed(0.08, 0.13), Speed(0.07, 0.12)], 3, [1, 1, 1]),  # as measured
        ([Speed(1.0), Speed(1.03)], 128, [64, 64]),  # noise
        ([Speed(1.01), Speed(1.0), Speed(1.0)], 2, [1, 1, 0]),
        ([Speed(1e-5), Speed(5e-5)], 8, [4, 4]),  # too short to measure
        ([Speed(), Speed(), Speed()], 6, [2, 2, 2]),  # not measured
    ],
)
def test_shares(speeds: list[Speed], microbatches: int, counts: list[int]) -> None:
    assert balance(speeds, microbatches, 1).counts == counts
