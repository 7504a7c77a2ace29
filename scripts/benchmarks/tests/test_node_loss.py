"""Tests of how the suite ``engines`` derives the cost of a kill from an event log."""

from typing import Any

from scripts.benchmarks.suites.engines.node_loss import Recovery, recovery

KILLED_AT = 12.5


def steps(*points: tuple[float, int], workers: int = 2) -> list[dict[str, Any]]:
    return [{"kind": "progress", "time": t, "step": step, "workers": workers} for t, step in points]


def evicted(time: float) -> dict[str, Any]:
    return {"kind": "evicted", "time": time}


BEFORE = steps((1, 1), (11, 6), (12, 7))
"""Its first interval is longer than any pause below, and must not count."""


def test_rollback_counts_until_the_first_new_step() -> None:
    events = [*BEFORE, evicted(19), *steps((20, 6), (21, 7), (22, 8))]
    assert recovery(events, KILLED_AT) == Recovery(8, 10, 7.5, 2, 6 / 11)
    assert recovery(events[:-1], KILLED_AT) is None


def test_a_run_that_goes_on_alone_has_recovered_when_the_worker_is_replaced() -> None:
    # Step 8 was complete before the kill, but is logged after it; the dead worker is still counted.
    events = [*BEFORE, *steps((13, 8), (16, 9)), evicted(16.5), *steps((17, 10), workers=1)]
    assert recovery(events, KILLED_AT) is None
    assert recovery([*events, *steps((18, 11))], KILLED_AT) == Recovery(3, 3, 5.5, 0, 6 / 11)
