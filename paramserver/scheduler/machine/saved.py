"""The parts of a run's progress as checkpoints store them, and their conversions.

The fields of these classes are the keys of a stored format, so they never change. The scheduler works
on other classes, which are free to change: only `of` and `restore` have to follow them.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Annotated, Self

from pydantic import Field

from paramserver.base import Count, Histogram, Span
from paramserver.config import RateValue
from paramserver.scheduler.dispatch.ranges import Epoch, EpochQueue
from paramserver.scheduler.run_document import FileScore
from paramserver.scheduler.state.early_stopping import BoundedValidation, ValidationHistory
from paramserver.scheduler.state.follow import MAX_SCORES, FollowState
from paramserver.scheduler.state.records import (
    MAX_POINTS,
    Curve,
    CurvePoint,
    MetricSums,
    NamedMetrics,
)
from paramserver.scheduler.state.statistics import Totals


@dataclass(frozen=True)
class SavedSums:
    """The stored form of `MetricSums`."""

    examples: Count
    by_name: NamedMetrics = field(default_factory=dict)
    weight: Annotated[float, Field(ge=0)] | None = None

    @classmethod
    def of(cls, sums: MetricSums) -> Self:
        """Return the stored form of ``sums``."""
        return cls(sums.examples, sums.by_name, sums.weight)

    def restore(self) -> MetricSums:
        """Return sums that the scheduler can add to."""
        return MetricSums(examples=self.examples, by_name=dict(self.by_name), weight=self.weight)


@dataclass(frozen=True)
class _SavedPoint:
    examples: Count
    learning_rate: float
    sums: SavedSums


@dataclass(frozen=True)
class SavedCurve:
    """The stored form of `Curve`."""

    points: Annotated[list[_SavedPoint], Field(max_length=MAX_POINTS)]
    every: Annotated[Count, Field(gt=0)]
    in_last: Count

    @classmethod
    def of(cls, curve: Curve) -> Self:
        """Return the stored form of ``curve``."""
        points = [
            _SavedPoint(one.examples, one.learning_rate, SavedSums.of(one.sums))
            for one in curve.points
        ]
        return cls(points, curve.every, curve.in_last)

    def restore(self) -> Curve:
        """Return a curve that the scheduler can extend."""
        points = [
            CurvePoint(one.examples, one.learning_rate, one.sums.restore()) for one in self.points
        ]
        return Curve(points=points, every=self.every, in_last=self.in_last)


@dataclass(frozen=True)
class SavedHistogram:
    """The stored form of `Histogram`."""

    counts: dict[Count, Count]
    sum: Count
    total: Count
    max: Count

    @classmethod
    def of(cls, histogram: Histogram) -> Self:
        """Return the stored form of ``histogram``."""
        return cls(histogram.counts, histogram.sum, histogram.total, histogram.max)

    def restore(self) -> Histogram:
        """Return a histogram that the scheduler can add to."""
        return Histogram(counts=dict(self.counts), sum=self.sum, total=self.total, max=self.max)


@dataclass(frozen=True)
class _SavedEpoch:
    assigned: Count
    sums: SavedSums


@dataclass(frozen=True)
class _SavedSpan:
    start: int
    stop: int


@dataclass(frozen=True)
class SavedQueue:
    """The stored form of `EpochQueue`."""

    next_epoch: Count
    epochs: dict[Count, _SavedEpoch]
    requeued: list[tuple[Count, _SavedSpan]]

    @classmethod
    def of(cls, queue: EpochQueue) -> Self:
        """Return the stored form of ``queue``."""
        epochs = {
            number: _SavedEpoch(epoch.assigned, SavedSums.of(epoch.sums))
            for number, epoch in queue.epochs.items()
        }
        requeued = [(number, _SavedSpan(span.start, span.stop)) for number, span in queue.requeued]
        return cls(queue.next_epoch, epochs, requeued)

    def restore(self) -> EpochQueue:
        """Return a queue from which the scheduler can assign examples."""
        epochs = {
            number: Epoch(epoch.assigned, epoch.sums.restore())
            for number, epoch in self.epochs.items()
        }
        requeued = deque((number, Span(span.start, span.stop)) for number, span in self.requeued)
        return EpochQueue(self.next_epoch, epochs, requeued)


@dataclass(frozen=True)
class SavedValidations:
    """The stored form of `ValidationHistory`."""

    best: BoundedValidation | None
    last: BoundedValidation | None
    since_best: Count

    @classmethod
    def of(cls, history: ValidationHistory) -> Self:
        """Return the stored form of ``history``."""
        return cls(history.best, history.last, history.since_best)

    def restore(self) -> ValidationHistory:
        """Return the history on which early stopping continues."""
        return ValidationHistory(best=self.best, last=self.last, since_best=self.since_best)


@dataclass(frozen=True, kw_only=True)
class SavedFollow:
    """The stored form of `FollowState`."""

    files: Count
    examples: Count
    version: Count | None
    scores: Annotated[list[FileScore], Field(max_length=MAX_SCORES)]
    quarantined: Count
    last_quarantined: str | None
    error: str | None

    @classmethod
    def of(cls, state: FollowState) -> Self:
        """Return the stored form of ``state``."""
        return cls(
            files=state.files,
            examples=state.examples,
            version=state.version,
            scores=state.scores,
            quarantined=state.quarantined,
            last_quarantined=state.last_quarantined,
            error=state.error,
        )

    def restore(self) -> FollowState:
        """Return the state in which a follow run waits for its next file."""
        return FollowState(
            files=self.files,
            examples=self.examples,
            version=self.version,
            scores=list(self.scores),
            quarantined=self.quarantined,
            last_quarantined=self.last_quarantined,
            error=self.error,
        )


@dataclass(kw_only=True)
class SavedTotals:
    """The stored form of `Totals`."""

    steps: Count
    examples: Count
    repeated_examples: Count
    epochs_done: Count
    last_epoch: SavedSums
    training: SavedCurve
    validation: SavedCurve
    staleness: SavedHistogram
    versions: tuple[Count, Count]
    pushes: Annotated[list[Count], Field(min_length=3, max_length=3)]
    longest_pause: Annotated[float, Field(ge=0)]
    reported_rate: RateValue | None
    epoch_examples: Count
    planned_steps: Count | None
    planned_epochs: Count | None

    @staticmethod
    def of(totals: Totals) -> SavedTotals:
        """Return the stored form of ``totals``."""
        return SavedTotals(
            steps=totals.steps,
            examples=totals.examples,
            repeated_examples=totals.repeated_examples,
            epochs_done=totals.epochs_done,
            last_epoch=SavedSums.of(totals.last_epoch),
            training=SavedCurve.of(totals.training),
            validation=SavedCurve.of(totals.validation),
            staleness=SavedHistogram.of(totals.staleness),
            versions=totals.versions,
            pushes=totals.pushes,
            longest_pause=totals.longest_pause,
            reported_rate=totals.reported_rate,
            epoch_examples=totals.epoch_examples,
            planned_steps=totals.planned_steps,
            planned_epochs=totals.planned_epochs,
        )

    def restore_totals(self) -> Totals:
        """Return the statistics from which a resumed run counts on."""
        return Totals(
            steps=self.steps,
            examples=self.examples,
            repeated_examples=self.repeated_examples,
            epochs_done=self.epochs_done,
            last_epoch=self.last_epoch.restore(),
            training=self.training.restore(),
            validation=self.validation.restore(),
            staleness=self.staleness.restore(),
            versions=self.versions,
            pushes=self.pushes,
            longest_pause=self.longest_pause,
            reported_rate=self.reported_rate,
            epoch_examples=self.epoch_examples,
            planned_steps=self.planned_steps,
            planned_epochs=self.planned_epochs,
        )
