"""The typed event stream of a run.

The scheduler records each event once in its journal, and every run document carries the journal's
most recent entries. `EventStream` follows them with a cursor and passes the new ones to its sinks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal, TypedDict

from paramserver.base import unused_name
from paramserver.scheduler import EpochEnd, JournalEvent, RunDocument
from paramserver.training.result import Result


class Gap(TypedDict):
    """The reader fell behind, and the journal discarded `missed` events before it read them."""

    kind: Literal["gap"]
    missed: int


class ProgressEvent(TypedDict):
    """The current status of the run. It follows the journal events of the same run document."""

    kind: Literal["progress"]
    run: RunDocument


class RunEnd(TypedDict):
    """The driver finished with `result`. It is the last event, even if the run never started."""

    kind: Literal["end"]
    result: Result


Event = JournalEvent | Gap | ProgressEvent | RunEnd
Sink = Callable[[Event], None]


class EventStream:
    """Turns successive documents of one run into events, each delivered once and in order.

    Call the stream with each document. Events are numbered within an attempt, so the stream starts over
    with each new attempt of the run.

    Args:
        sinks: Callbacks that receive every event.

    Attributes:
        cursor: The `seq` of the last event that was delivered or skipped.
        run: The most recent document, or None before the first.
    """

    def __init__(self, *sinks: Sink) -> None:
        self._sinks = sinks
        self.cursor = 0
        self.run: RunDocument | None = None

    def __call__(self, run: RunDocument) -> None:
        """Emit the journal events of `run` that are beyond the cursor, then a progress event."""
        if self.run is not None and self.run["attempt"] != run["attempt"]:
            self.cursor = 0
        self.run = run
        if new := [event for event in run["events"] if event["seq"] > self.cursor]:
            missed = new[-1]["seq"] - self.cursor - len(new)
            self.cursor = new[-1]["seq"]
            if missed:
                self._emit({"kind": "gap", "missed": missed})
        for event in new:
            self._emit(event)
        self._emit({"kind": "progress", "run": run})

    def skip(self, run: RunDocument) -> None:
        """Move the cursor past the journal events of `run`, without emitting them."""
        self.cursor = max((event["seq"] for event in run["events"]), default=0)

    def end(self, result: Result) -> None:
        """Emit the final event."""
        self._emit({"kind": "end", "result": result})

    def _emit(self, event: Event) -> None:
        for sink in self._sinks:
            sink(event)


def with_validation(epoch: EpochEnd, validation: Mapping[str, float]) -> EpochEnd:
    """Return `epoch` with the metrics of its `validation` added under the prefix ``val_``.

    A script may have added that prefix itself. If two metrics would then get one name, as ``f1`` and
    ``val_f1`` would, the one that does not have it yet gets the prefix ``validation/`` instead.
    """
    metrics = dict(epoch["metrics"])
    for name, value in validation.items():
        label = f"val_{name.removeprefix('val_')}"
        if label in metrics or (label != name and label in validation):
            label = unused_name(f"validation/{name}", metrics)
        metrics[label] = value
    return {**epoch, "metrics": metrics}


EVENTS_FILE = "events.jsonl"
