"""The parts of a run's progress as checkpoints store them, and their conversions.

The fields of these classes are the keys of a stored format, so they never change. The scheduler works
on other classes, which are free to change: only `of` and `restore` have to follow them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Self

from pydantic import Field

from paramserver.base import Count
from paramserver.scheduler.state.records import (
    MAX_POINTS,
    Curve,
    CurvePoint,
    MetricSums,
    MetricWeights,
    NamedMetrics,
)
from paramserver.scheduler.state.statistics import Totals


@dataclass(frozen=True)
class SavedSums:
    """The stored form of `MetricSums`."""

    examples: Count
    by_name: NamedMetrics = field(default_factory=dict)
    weight: Annotated[float, Field(ge=0)] | None = None
    weights: MetricWeights = field(default_factory=dict)
    omitted: str | None = None

    @classmethod
    def of(cls, sums: MetricSums) -> Self:
        """Return the stored form of ``sums``."""
        return cls(sums.examples, sums.by_name, sums.weight, sums.weights, sums.omitted)

    def restore(self) -> MetricSums:
        """Return sums that the scheduler can add to."""
        return MetricSums(
            self.examples, dict(self.by_name), self.weight, dict(self.weights), self.omitted
        )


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


@dataclass(kw_only=True)
class SavedTotals:
    """The stored form of `Totals`."""

    steps: Count
    examples: Count
    epochs_done: Count
    last_epoch: SavedSums
    training: SavedCurve
    validation: SavedCurve
    longest_pause: Annotated[float, Field(ge=0)]

    @staticmethod
    def of(totals: Totals) -> SavedTotals:
        """Return the stored form of ``totals``."""
        return SavedTotals(
            steps=totals.steps,
            examples=totals.examples,
            epochs_done=totals.epochs_done,
            last_epoch=SavedSums.of(totals.last_epoch),
            training=SavedCurve.of(totals.training),
            validation=SavedCurve.of(totals.validation),
            longest_pause=totals.longest_pause,
        )

    def restore_totals(self) -> Totals:
        """Return the statistics from which a resumed run counts on."""
        return Totals(
            steps=self.steps,
            examples=self.examples,
            epochs_done=self.epochs_done,
            last_epoch=self.last_epoch.restore(),
            training=self.training.restore(),
            validation=self.validation.restore(),
            longest_pause=self.longest_pause,
        )
