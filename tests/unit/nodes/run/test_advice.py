"""The line that says where a run's time went."""

from nodes.run.advice import MIN_SECONDS, explain_speed
from paramserver.scheduler.run_document import TimeDocument

TIME: TimeDocument = {"compute": 60.0, "network": 124.0, "waiting": 16.0}
SHARES = "the workers' time: 30 % compute, 62 % network, 8 % waiting"


def test_shares_are_listed() -> None:
    assert explain_speed(TIME, 100) == SHARES


def test_short_run_gets_no_advice() -> None:
    assert explain_speed(TIME, MIN_SECONDS - 1) is None


def test_run_without_reported_time_gets_no_advice() -> None:
    nothing: TimeDocument = {"compute": 0.0, "network": 0.0, "waiting": 0.0}
    assert explain_speed(nothing, 100) is None
