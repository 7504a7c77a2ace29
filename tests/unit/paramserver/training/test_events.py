"""The event stream delivers each journal event once, and reports those that it missed."""

from __future__ import annotations

from typing import Any

from paramserver.training.events import EventStream
from paramserver.training.result import Result
from tests.harness.run_states import epoch_end, state


def delivered(*documents: Any) -> list[object]:
    """Return the epoch numbers, gaps and other kinds of event that `documents` produce."""
    events: list[Any] = []
    stream = EventStream(events.append)
    for document in documents:
        stream(document)
    stream.end(Result("x", "x"))
    return [event if "missed" in event else event.get("epoch", event["kind"]) for event in events]


def test_events_are_delivered_once() -> None:
    one = state(epoch_end(1))
    two = state(epoch_end(1), epoch_end(2))
    assert delivered(one, one, two) == [1, "progress", "progress", 2, "progress", "end"]


def test_cursor_restarts_with_each_attempt() -> None:
    first = state(epoch_end(1), epoch_end(2))
    second = state(epoch_end(2), attempt=2)
    assert delivered(first, second, second) == [1, 2, "progress", 2, "progress", "progress", "end"]


def test_slow_reader_gets_a_gap() -> None:
    truncated = state(epoch_end(3, seq=3), epoch_end(7, seq=7))
    gap = {"kind": "gap", "missed": 4}
    assert delivered(state(epoch_end(1)), truncated) == [
        1,
        "progress",
        gap,
        3,
        7,
        "progress",
        "end",
    ]
