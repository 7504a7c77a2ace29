"""A run's metric sums and curves: bounded, however long the run is."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.config.spec.metrics import MAX_TASK_METRICS, METRIC_LIMIT
from paramserver.errors import BadMessage
from paramserver.rpc.wire.registry import decode, encode
from paramserver.scheduler.state.records import MAX_POINTS, Curve, MetricSums
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import A, report, spec


@given(st.integers(0, 20 * MAX_POINTS), st.integers(0, 20 * MAX_POINTS))
def test_curve_downsamples_without_losing_results(results: int, saved_at: int) -> None:
    curve = Curve()
    for number in range(1, results + 1):
        curve.add(MetricSums(10, {"loss": float(number)}), 10 * number, 0.5)
        if number == saved_at:
            curve = loads(Curve, dumps(curve), spec())
    points = curve.points
    assert len(points) <= MAX_POINTS
    assert len(points) >= min(results, MAX_POINTS // 2)
    assert sum(point.sums.loss for point in points) == results * (results + 1) / 2
    assert all(point.sums.examples == 10 * curve.every for point in points[:-1])
    columns = curve.dump()
    assert columns["examples"][-1:] == [10 * results] * (results > 0)
    assert columns["examples"] == sorted(set(columns["examples"]))
    assert len(columns["metrics"].get("loss", ())) == len(columns["learning_rate"]) == len(points)


def test_metric_sums_are_ordered_bounded_and_finite() -> None:
    total = MetricSums()
    total.add(MetricSums(1, {"z": 1.0, "loss": 2.0, "bad": math.inf}), MetricSums(3, {"a": 2.0}))
    assert list(total.means().items()) == [("loss", 0.5), ("a", 0.5), ("z", 0.25)]
    total.add(*(MetricSums(1, {f"m{number}": 1.0}) for number in range(2000)))
    assert len(total.by_name) == METRIC_LIMIT.metrics
    assert total.omitted == "m1999"


@pytest.mark.parametrize(
    "sums",
    [{"a": 1.0}, {"loss": "1"}, {"loss": 1.0, "": 1.0}, {"loss": 1.0, "a" * 1001: 1.0},
     {"loss": 1.0} | {f"m{number}": 1.0 for number in range(MAX_TASK_METRICS)}],
)  # fmt: skip
def test_invalid_sums_are_rejected(sums: dict[str, float]) -> None:
    with pytest.raises(BadMessage, match=r"Report\.evaluated"):
        decode(*encode(report(A, evaluated=[(1, 1, sums, None)])))


def test_curve_point_is_a_weighted_mean() -> None:
    curve = Curve()
    for number in range(MAX_POINTS + 1):
        curve.add(
            MetricSums(30 if number % 2 else 10, {"loss": 40.0 * (number % 2), "accuracy": 10}),
            number,
            0.1,
        )
    columns = curve.dump()
    assert columns["metrics"]["loss"] == [1.0] * (MAX_POINTS // 2) + [0.0]
    assert columns["metrics"]["accuracy"] == [0.5] * (MAX_POINTS // 2) + [1.0]
