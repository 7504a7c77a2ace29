"""Recoveries are compared with the bounds of their fault."""

from __future__ import annotations

import pytest

from tests.harness.faults.recovery import Fault, Recovery, check_recoveries


@pytest.mark.parametrize(
    ("fault", "seconds", "failures"),
    [
        (Fault(frozen=False, is_leader=False), [0.4, 0.1, 1.0], []),
        (Fault(frozen=False, is_leader=False), [0.5, 0.1, 0.5], ["the median is above 0.4 s"]),
        (Fault(frozen=False, is_leader=False), [0.1, 0.1, 1.1], ["the maximum is above 1 s"]),
        (Fault(frozen=False, is_leader=True), [0.1, 0.1, 1.1], []),
        (Fault(frozen=True, is_leader=False), [2.5, 2.5, 3.1], ["the maximum is above 3 s"]),
        (Fault(frozen=True, is_leader=True), [5.0, 5.0, 9.1], ["the maximum is above 9 s"]),
    ],
)
def test_a_broken_bound_is_named(fault: Fault, seconds: list[float], failures: list[str]) -> None:
    outcome = check_recoveries(
        fault, [Recovery(one, 0.5) for one in seconds], max_frozen_leader=9.0
    )
    assert outcome.failures == failures
    assert (outcome.median, outcome.maximum) == (sorted(seconds)[1], max(seconds))
