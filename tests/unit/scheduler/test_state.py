"""A run's curves and events: bounded, however long the run is."""

from __future__ import annotations

import json

from hypothesis import given
from hypothesis import strategies as st

from paramserver.scheduler.state import MAX_EVENTS, MAX_POINTS, Curve, Journal, Tally


@given(st.integers(0, 20 * MAX_POINTS), st.integers(0, 20 * MAX_POINTS))
def test_a_curve_holds_every_result_in_few_points(results: int, saved_at: int) -> None:
    curve = Curve()
    for number in range(1, results + 1):
        curve.add(Tally(10, float(number), 1), 10 * number, 0.5)
        if number == saved_at:
            curve = Curve.load(json.loads(json.dumps(curve.save())))
    points = curve.points
    assert len(points) <= MAX_POINTS
    assert len(points) >= min(results, MAX_POINTS // 2)
    assert sum(point.tally.loss for point in points) == results * (results + 1) / 2
    assert all(point.tally.examples == 10 * curve.every for point in points[:-1])
    columns = curve.dump()
    assert columns["examples"][-1:] == [10 * results] * (results > 0)
    assert columns["examples"] == sorted(set(columns["examples"]))
    assert {len(values) for values in columns.values()} == {len(points)}


def test_a_curve_point_is_the_mean_over_its_examples() -> None:
    curve = Curve()
    for number in range(MAX_POINTS + 1):
        curve.add(Tally(30 if number % 2 else 10, 40.0 * (number % 2), 10), number, 0.1)
    columns = curve.dump()
    assert columns["loss"] == [1.0] * (MAX_POINTS // 2) + [0.0]
    assert columns["accuracy"] == [0.5] * (MAX_POINTS // 2) + [1.0]


def test_the_journal_keeps_the_latest_events_with_their_times() -> None:
    journal = Journal(100.0)
    for number in range(MAX_EVENTS + 5):
        journal.note(f"event {number}", 100.0 + number)
    events = journal.dump()
    assert len(events) == MAX_EVENTS
    assert events[0] == {"at": 5.0, "text": "event 5"}
    assert events[-1]["text"] == f"event {MAX_EVENTS + 4}"
