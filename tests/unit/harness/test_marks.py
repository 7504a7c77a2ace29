"""The marks of pushes tell how often each part of a table has each of them."""

from __future__ import annotations

import numpy as np
import pytest

from tests.harness.faults.exactly_once.marks import PARTS, Marks


@pytest.mark.parametrize("pushes", [4, 13, 20_000])
def test_marks_tell_lost_pushes_from_those_that_counted_twice(pushes: int) -> None:
    marks = Marks(pushes)
    once = 0
    twice = pushes // 2
    torn = pushes - 1
    weights = np.zeros(marks.size, np.float32)
    for push in (once, twice, twice):
        weights -= marks.gradient(push)
    half = marks.size // 2
    weights[:half] -= marks.gradient(torn)[:half]

    wanted = np.zeros((PARTS, pushes), int)
    wanted[:, once] = 1
    wanted[:, twice] = 2
    wanted[: PARTS // 2, torn] = 1
    assert (marks.counts(weights) == wanted).all()
