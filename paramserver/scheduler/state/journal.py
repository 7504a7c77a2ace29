"""The journal of a run: a bounded, numbered log of typed events, for readers to follow.

The journal is part of the replicated state, so sequence numbers continue across a scheduler
failover. It is not saved in checkpoints: each attempt starts a new journal.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from typing import Annotated, TypeVar

from pydantic import AfterValidator

from paramserver.base import join_first, pluralize
from paramserver.config import MAX_METRIC_NAME_CHARS, METRIC_LIMIT, Phase, encoded_size
from paramserver.scheduler.messages import MAX_NAMED_METRICS, MAX_RECORDS_BYTES, MIN_EVENT_BYTES
from paramserver.scheduler.run_document import (
    CheckpointEvent,
    EpochEnd,
    JournalEntry,
    JournalEvent,
    Metrics,
    Notice,
    ValidationEnd,
    WorkerEventKind,
)
from paramserver.scheduler.state.records import MetricSums

T = TypeVar("T")

MAX_EVENTS = 64
"""Events retained in each of the journal's queues."""
MAX_EVENTS_BYTES = 2 * MAX_RECORDS_BYTES
"""The most bytes of metrics in the retained epochs, and again in the retained validations.

The scheduler holds back a script's report while its driver has yet to see more than half of this. A
report has at most the other half, so it displaces only events that the driver has seen.
"""
MAX_METRIC_WARNINGS = 16

WORKER_MESSAGES = {
    "preparing": "is preparing",
    "evicted": "was evicted",
    "straggling": "is straggling",
    "disabled": "was disabled",
    "enabled": "was enabled",
    "rejected": "was not admitted",
    "deferred": "waits to join at the start of the next epoch, if there is one",
    "promoted": "starts as the main worker",
}


def _bounded[T](events: Iterable[T] = ()) -> deque[T]:
    return deque(events, MAX_EVENTS)


def _size(event: EpochEnd | ValidationEnd) -> int:
    return max(encoded_size(event["metrics"]), MIN_EVENT_BYTES)


def _trim(events: deque[EpochEnd] | deque[ValidationEnd]) -> None:
    """Drop the oldest `events` until the others are within `MAX_EVENTS_BYTES`."""
    size = sum(map(_size, events))
    while size > MAX_EVENTS_BYTES:
        size -= _size(events.popleft())


Recent = Annotated[deque[T], AfterValidator(_bounded)]


@dataclass
class Journal:
    """The most recent events of one attempt of a run.

    Epochs, validations, checkpoints and notices are bounded separately, so periodic events do not
    displace the record of an eviction.

    Attributes:
        started: Start time of the attempt, in seconds.
        last_seq: Sequence number of the latest event.
        warned_metrics: The quoted names of the metrics in each warning so far.
    """

    started: float
    last_seq: int = 0
    epochs: Recent[EpochEnd] = field(default_factory=_bounded)
    validations: Recent[ValidationEnd] = field(default_factory=_bounded)
    checkpoints: Recent[CheckpointEvent] = field(default_factory=_bounded)
    notices: Recent[Notice] = field(default_factory=_bounded)
    warned_metrics: list[set[str]] = field(default_factory=list)

    def stamp(self, now: float) -> JournalEntry:
        """Return the sequence number and elapsed time for a new event, which the caller then stores."""
        self.last_seq += 1
        return {"seq": self.last_seq, "elapsed": now - self.started}

    def record_worker(
        self, kind: WorkerEventKind, name: str, now: float, reason: str | None = None
    ) -> None:
        """Record a change in the state of worker `name`."""
        message = f"{name} {WORKER_MESSAGES.get(kind, kind)}" + (f": {reason}" if reason else "")
        self.notices.append(
            {**self.stamp(now), "kind": kind, "message": message, "worker": name, "reason": reason}
        )

    def record_phase(self, phase: Phase, message: str, now: float) -> None:
        """Record that the run entered `phase`."""
        self.notices.append(
            {**self.stamp(now), "kind": "phase", "message": message, "phase": phase.value}
        )

    def record_epoch(self, epoch: EpochEnd) -> None:
        """Record the end of an epoch, which has a `stamp`."""
        self.epochs.append(epoch)
        _trim(self.epochs)

    def record_validation(
        self, epoch: int, step: int, metrics: Metrics, now: float, *, best: bool
    ) -> None:
        """Record the result of a validation after `epoch` epochs and `step` steps."""
        self.validations.append(
            {
                **self.stamp(now),
                "kind": "validation",
                "epoch": epoch,
                "step": step,
                "metrics": metrics,
                "best": best,
            }
        )
        _trim(self.validations)

    def has_room_for_report(self, seen: int) -> bool:
        """Return True if a script's next report fits without dropping an event newer than `seen`."""
        epochs = sum(_size(one) for one in self.epochs if one["seq"] > seen)
        validations = sum(_size(one) for one in self.validations if one["seq"] > seen)
        return max(epochs, validations) + MAX_RECORDS_BYTES <= MAX_EVENTS_BYTES

    def warn_of_omissions(self, sums: MetricSums, now: float) -> None:
        """Warn of the metrics that were added to `sums`, but are missing from its means."""
        names = [name for name, total in sums.by_name.items() if not math.isfinite(total)]
        self.warn_of_non_finite([name for name in names if name != "loss"], now)
        if sums.omitted is not None:
            self.warn_of_excess([f"{sums.omitted!r:.200}"], now)

    def warn_of_non_finite(self, names: Iterable[str], now: float) -> None:
        """Warn, once for each name, that a value of these metrics is left out for not being finite."""
        quoted = [f"{name!r:.200}" for name in names]
        self._warn_once("NaN and infinite values are left out of the run's metrics", quoted, now)

    def warn_of_excess(self, quoted: Iterable[str], now: float) -> None:
        """Warn, once for each of the `quoted` names, that these metrics exceed `METRIC_LIMIT`."""
        problem = (
            f"a run reports up to {METRIC_LIMIT.metrics:,} metrics at a time, with "
            f"{METRIC_LIMIT.name_bytes >> 10} KiB of names that have 1 to {MAX_METRIC_NAME_CHARS:,} "
            "characters each, and leaves out the others, such as"
        )
        self._warn_once(problem, quoted, now)

    def _warn_once(self, problem: str, quoted: Iterable[str], now: float) -> None:
        warned = self.warned_metrics
        new = [name for name in quoted if not any(name in names for names in warned)]
        if not new or len(warned) == MAX_METRIC_WARNINGS:
            return
        warned.append(set(new))
        message = f"warning: {problem}: {join_first(new, MAX_NAMED_METRICS)}"
        if len(warned) == MAX_METRIC_WARNINGS:
            message += "; there will be no further warnings about metrics"
        self.record_hint(message, now)

    def record_checkpoint(self, path: str | None, error: str | None, now: float) -> None:
        """Record that a checkpoint was written to directory `path`, or failed with `error`."""
        message = f"checkpoint saved to {path}" if error is None else f"checkpoint failed: {error}"
        self.checkpoints.append(
            {
                **self.stamp(now),
                "kind": "checkpoint",
                "message": message,
                "directory": path,
                "error": error,
            }
        )

    def record_batch_size(self, size: int, now: float) -> None:
        """Record that the batch size changed to `size`."""
        message = f"batch size changed to {size}"
        self.notices.append(
            {**self.stamp(now), "kind": "batch_size", "message": message, "batch_size": size}
        )

    def record_learning_rate(self, rate: float, first_step: int | None, now: float) -> None:
        """Record that an operator has set the learning rate to `rate`.

        In BSP, the rate applies from `first_step`. In SSP and ASP, `first_step` is None, and the rate
        applies from each worker's next assignment.
        """
        start = "each worker's next assignment" if first_step is None else f"step {first_step}"
        self.notices.append(
            {
                **self.stamp(now),
                "kind": "learning_rate",
                "message": f"learning rate set to {rate:g} from {start}",
                "learning_rate": rate,
                "first_step": first_step,
            }
        )

    def record_microbatches(self, count: int, message: str, now: float) -> None:
        """Record that a step now has `count` microbatches."""
        self.notices.append(
            {**self.stamp(now), "kind": "microbatches", "message": message, "microbatches": count}
        )

    def record_local_steps(self, steps: int, computing: float, now: float) -> None:
        """Record that the run has settled at `steps` local steps, with this share of `computing`."""
        cycle = pluralize(steps, "local step")
        message = f"settled at cycles of {cycle}; workers compute for {computing:.0%} of their time"
        self.notices.append(
            {**self.stamp(now), "kind": "local_steps", "message": message, "local_steps": steps}
        )

    def record_spares(self, count: int, message: str, now: float) -> None:
        """Record that the run has changed its spares, and now has `count` of them."""
        self.notices.append(
            {**self.stamp(now), "kind": "spares", "message": message, "spares": count}
        )

    def record_hint(self, message: str, now: float) -> None:
        """Record why the run is slower than it could be, or lacks a main worker."""
        self.notices.append({**self.stamp(now), "kind": "hint", "message": message})

    def dump(self) -> list[JournalEvent]:
        """Return the retained events, ordered by sequence number."""
        events: Iterable[JournalEvent]
        events = chain(self.epochs, self.validations, self.checkpoints, self.notices)
        return sorted(events, key=lambda event: event["seq"])
