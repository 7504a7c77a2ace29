"""The limit above which a gradient is suspicious, and the vote among devices."""

from __future__ import annotations

import math

import pytest

from paramserver.scheduler.dispatch.outliers import OUTLIER_FACTOR, norms_agree, outvoted
from paramserver.worker.limits import FIRST_WINDOW, NormLimit


def test_only_a_confirmed_finite_norm_raises_the_limit() -> None:
    limit = NormLimit()
    limit.confirm(1.0)
    limit.record(4.0, FIRST_WINDOW)
    limit.confirm(math.inf)
    limit.confirm(math.nan)
    assert limit.value == OUTLIER_FACTOR
    limit.confirm(10.0)
    assert limit.value == 10 * OUTLIER_FACTOR


def test_the_limit_follows_gradients_that_shrink() -> None:
    limit = NormLimit()
    limit.confirm(1.0)
    for _ in range(2 * FIRST_WINDOW):
        limit.record(0.01)
    assert limit.value == 0.01 * OUTLIER_FACTOR


def test_a_rare_large_gradient_causes_few_checks() -> None:
    limit = NormLimit()
    limit.confirm(1.0)
    checks = 0
    for step in range(1, 100_000):
        norm = 1.0 if step % 500 else 100.0
        if norm > limit.value:
            checks += 1
            limit.confirm(norm)
        else:
            limit.record(norm)
    assert checks <= 4


@pytest.mark.parametrize(
    ("first", "second", "agree"),
    [(1, 4, True), (1, 6, False), (0, 0, True), (math.nan, math.inf, True), (math.nan, 1, False)],
)
def test_norms_agree_in_either_order(first: float, second: float, agree: bool) -> None:
    assert norms_agree(first, second) == norms_agree(second, first) == agree


@pytest.mark.parametrize(
    ("norms", "losers"),
    [
        ([1], []),
        ([1, 1.1], []),
        ([1e3, 1, 1], [0]),
        ([1, 1e3, math.nan, 1], [1, 2]),
        ([1, 1e3], None),
        ([1, 1e3, 1, 1e3], None),
    ],
)
def test_the_largest_group_wins(norms: list[float], losers: list[int] | None) -> None:
    assert outvoted({worker: [1.0, norm] for worker, norm in enumerate(norms)}) == losers
