"""The factor on the learning rate of workers that average their deltas."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from paramserver.client.deltas.drift import MAX_DRIFT, Distances, DriftControl


def settled(
    distances: Callable[[float], tuple[float, float]],
    workers: int = 16,
    *,
    normalizes: bool = True,
    norm: float = 1.0,
    steps: int = 12,
) -> DriftControl:
    """Run cycles of three fragments, whose ``apart`` and ``moved`` depend on the factor."""
    control = DriftControl()
    control.set_workers(workers, normalizes=normalizes)
    for _ in range(300):
        control.count_steps(steps)
        norms = [one / math.sqrt(3) for one in (*distances(control.factor), norm)]
        assert [control.record(Distances(*norms, 1 / 3)) for _ in range(3)] == [False, False, True]
    return control


@pytest.mark.parametrize(("drift", "factor"), [(0.01, 3.0), (0.03, 1.0), (0.08, 1.0), (0.2, 0.5)])
def test_a_factor_above_one_needs_a_low_drift_for_ten_steps(drift: float, factor: float) -> None:
    control = settled(lambda own: (drift * own, own), steps=3)
    assert control.factor == pytest.approx(factor, rel=1e-3)


@pytest.mark.parametrize(
    ("factor", "steps"), [(0.3, 1), (1.0, 1), (0.3, 12), (3.0, 12), (3.0, 500)]
)
def test_the_factor_settles_where_the_drift_is_at_its_limit(factor: float, steps: int) -> None:
    control = settled(lambda own: (MAX_DRIFT * own / factor, own), steps=steps)
    assert (control.factor, control.drift) == pytest.approx((factor, MAX_DRIFT), rel=1e-3)


@pytest.mark.parametrize(
    ("workers", "normalizes", "floor", "ceiling"),
    [(1, True, 1, 1), (1, False, 1, 1), (100, True, 0.1, 10), (16, False, 1 / 16, 1)],
)
def test_the_factor_has_a_floor_and_a_ceiling(
    workers: int, normalizes: bool, floor: float, ceiling: float
) -> None:
    assert settled(lambda _: (0, 0), workers, normalizes=normalizes).factor == ceiling
    assert settled(lambda _: (5, 5), workers, normalizes=normalizes).factor == floor


def test_others_that_run_away_do_not_lower_the_factor() -> None:
    assert settled(lambda own: (1000, own / 100)).factor == 4


def test_weights_of_zero_train_at_the_floor() -> None:
    control = settled(lambda own: (own, own), normalizes=False, norm=0.0)
    assert (control.drift, control.factor) == (1, 1 / 16)
    control.set_factor(1)
    assert control.clip(0.1) == (0, 1 / 16)


def test_a_lone_worker_has_no_clip() -> None:
    assert settled(lambda _: (0, 1), 1, normalizes=False).clip(100.0) is None


@pytest.mark.parametrize(("momentum", "reaches"), [(0.9, [5, 5, 5]), (0.99, [5, 5, 25])])
def test_a_momentum_carries_a_gradient_for_a_cycle_or_at_least_ten_steps(
    momentum: float, reaches: list[float]
) -> None:
    """With only the steps of a short cycle, LeNet diverges on eight workers."""
    controls = [settled(lambda _: (0, 0), steps=steps) for steps in (1, 4, 50)]
    assert [control.reach(0.5, momentum) for control in controls] == pytest.approx(reaches)


def test_a_measurement_that_is_not_finite_is_ignored() -> None:
    control = DriftControl()
    assert not control.record(Distances(math.nan, math.inf, 1.0, 1.0))
    assert control.record(Distances(0.25, 0.5, 1.0, 1.0))
    assert control.drift == 0.25
