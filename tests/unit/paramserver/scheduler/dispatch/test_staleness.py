"""The SSP staleness bound."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from paramserver.base.identity import PeerId
from paramserver.scheduler.dispatch.staleness import StalenessBound

ME = PeerId("me", 1)


@given(st.integers(0, 1000), st.integers(0, 20), st.lists(st.integers(0, 1000)))
def test_pull_is_admitted_within_the_bound(step: int, staleness: int, active: list[int]) -> None:
    bound = StalenessBound(staleness)
    for other in active:
        bound.enter(other)
    assert bound.admits(step) == (step - min(active, default=step) <= staleness)


def test_blocked_worker_is_released_when_the_slowest_catches_up() -> None:
    bound = StalenessBound(2)
    bound.enter(0)
    bound.waiting[ME] = 4
    for step in (0, 1):
        assert list(bound.release()) == []
        bound.leave(step)
        bound.enter(step + 1)
    assert list(bound.release()) == [(ME, 4)]
    assert list(bound.release()) == []
