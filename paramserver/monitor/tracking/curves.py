"""Turns a run's events into the points of named curves. No I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from paramserver.monitor.events.event_log import ProgressThrottle
from paramserver.scheduler import workers_in_use
from paramserver.training import Event


class Points(NamedTuple):
    """The values of some curves at one step.

    Attributes:
        step: Updates applied since the start of the run, over all attempts.
        time: Unix seconds.
        values: The value of each curve, by the curve's name.
        rewinds: True if the run went back to a checkpoint, so earlier points from this step on are
            obsolete.
    """

    step: int
    time: float
    values: dict[str, float]
    rewinds: bool = False


class Curves:
    """Extracts the metric values to plot, such as the loss, from the events of one run.

    The events must be passed in the order in which they occurred.
    """

    def __init__(self) -> None:
        self._epoch = 0
        self._throttle = ProgressThrottle()

    def points(self, event: Event, now: float) -> Points | None:
        """Return the points of an event that arrived at the Unix time ``now``, if it has any."""
        if event["kind"] == "epoch":
            rewinds = event["epoch"] <= self._epoch
            self._epoch = event["epoch"]
            values = _named(_section("train", event["pretraining"]), event["metrics"])
            values |= {"epoch": event["epoch"], "learning_rate": event["learning_rate"]}
            return Points(event["step"], now, values, rewinds)
        if event["kind"] == "validation":
            return Points(event["step"], now, _named("validation", event["metrics"]))
        if event["kind"] == "end":
            tested = event["result"].test_metrics
            if tested:
                return Points(event["result"].steps, now, _named("test", tested))
        if event["kind"] == "progress":
            run = event["run"]
            if run["metrics"] and self._throttle.admit(run, now):
                return _recent(run, run["steps"], len(workers_in_use(run)), now)
        return None

    def logged_points(self, line: Mapping[str, Any]) -> Points | None:
        """Like `points`, for a line of the run's event log."""
        if line["kind"] == "progress":
            points = _recent(line, line["step"], line["workers"], line["time"])
            return points if line["metrics"] else None
        if line["kind"] == "end":
            metrics = line["test_metrics"].items()
            tested = {name: value for name, value in metrics if isinstance(value, float)}
            return Points(line["step"], line["time"], _named("test", tested)) if tested else None
        return self.points(cast("Event", line), line["time"])


def _recent(status: Mapping[str, Any], step: int, workers: int, now: float) -> Points:
    values = _named(_section("recent", status.get("pretraining")), status["metrics"])
    values["samples_per_second"] = status["samples_per_second"]
    return Points(step, now, values | {"workers": workers})


def _section(name: str, pretraining: str | None) -> str:
    """Return the prefix of a curve's name.

    Pretraining gets its own prefix, so that a layer's reconstruction error is not shown as the loss.
    """
    return name if pretraining is None else f"pretraining/{pretraining}/{name}"


def _named(section: str, metrics: Mapping[str, float | None]) -> dict[str, float]:
    """Return the values by the names of their curves. The event log has None in place of NaN."""
    return {
        f"{section}/{name}": math.nan if value is None else value for name, value in metrics.items()
    }
