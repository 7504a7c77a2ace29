"""Derives speed and the cost of kills from the log that the copies of the script write. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from scripts.benchmarks.suites.training_run import Event


class UnderKills(NamedTuple):
    """How a run fared while its workers were killed.

    Attributes:
        seconds: The time per example that entered the weights, including all recovery.
        pause: The longest time without progress, less a usual step, in seconds.
        lost: The examples of completed steps whose gradients are not in the weights.
    """

    seconds: float
    pause: float
    lost: int


def advances(lines: Sequence[Event]) -> list[Event]:
    """Return the lines whose weights hold more examples than any before, as progress events."""
    events: list[Event] = []
    for line in lines:
        if not events or line["examples"] > events[-1]["examples"]:
            events.append({**line, "kind": "progress"})
    return events


def under_kills(lines: Sequence[Event], start: float, stop: float, batch: int) -> UnderKills:
    """Summarize the Unix times from ``start`` to ``stop``, for steps of ``batch`` examples."""
    events = [event for event in advances(lines) if event["time"] <= stop]
    before = [event for event in events if event["time"] <= start]
    usual = statistics.median(b["time"] - a["time"] for a, b in pairwise(before))
    times = [event["time"] for event in events[len(before) - 1 :]] + [stop]
    return UnderKills(
        seconds=(stop - start) / max(events[-1]["examples"] - before[-1]["examples"], 1),
        pause=max(b - a for a, b in pairwise(times)) - usual,
        # A joining worker measures its speed on the current weights under a later step's number.
        lost=min(event["step"] * batch - event["examples"] for event in events[-3:]),
    )
