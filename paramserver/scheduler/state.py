"""The records of a run's state: tallies, curves, events, leases, workers, epochs and checkpoints."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.spec.run import MAX_METRICS
from paramserver.wire.messages.run_document import CurveDocument, Metrics
from paramserver.wire.messages.scheduler import Microbatches


@dataclass(slots=True)
class MetricSums:
    """Metrics summed over examples, by name.

    Attributes:
        examples: Number of examples that the sums cover.
        by_name: Sum of each metric. A result that lacks a name contributes 0 to its sum.
    """

    examples: int = 0
    by_name: dict[str, float] = field(default_factory=dict)

    def add(self, *results: MetricSums) -> None:
        """Add `results` in the given order; names beyond the first `MAX_METRICS` are ignored."""
        totals = self.by_name
        for result in results:
            self.examples += result.examples
            for name, value in result.by_name.items():
                if name in totals:
                    totals[name] += value
                elif len(totals) < MAX_METRICS:
                    totals[name] = value

    @property
    def loss(self) -> float:
        """Sum of the losses."""
        return self.by_name.get("loss", 0.0)

    @property
    def mean_loss(self) -> float | None:
        """Loss per example, or None without examples."""
        return self.loss / self.examples if self.examples else None

    def means(self) -> Metrics:
        """Return the mean of each metric that `save` keeps; empty without examples."""
        examples, totals = self.save()
        return {name: total / examples for name, total in totals.items()} if examples else {}

    def save(self) -> tuple[int, dict[str, float]]:
        """Return the constructor's arguments: the loss first, then the other metrics by name.

        Other metrics that are NaN or infinite are omitted, because JSON cannot store them.
        """
        totals = self.by_name
        others = {name: totals[name] for name in sorted(totals) if math.isfinite(totals[name])}
        return self.examples, {"loss": self.loss, **others}


MAX_POINTS = 128


@dataclass(slots=True)
class CurvePoint:
    """The sum of successive results, and where the last of them stands in the run."""

    examples: int
    learning_rate: float
    sums: MetricSums


class Curve:
    """How a run's results changed, in at most `MAX_POINTS` points.

    A point covers ``every`` results in a row. When all are full, each two neighbors become one, and
    from then on a point covers twice as many. So a curve never grows, and holds every result once.
    """

    def __init__(self) -> None:
        self.points: list[CurvePoint] = []
        self.every = 1
        self._covered = 0

    def __repr__(self) -> str:
        return f"<Curve of {len(self.points)} points, {self.every} results each>"

    def add(self, result: MetricSums, examples: int, learning_rate: float) -> None:
        """Add a result that the run had after so many examples."""
        if self._covered == self.every or not self.points:
            if len(self.points) == MAX_POINTS:
                self._halve()
            self.points.append(CurvePoint(examples, learning_rate, MetricSums()))
            self._covered = 0
        last = self.points[-1]
        last.examples, last.learning_rate = examples, learning_rate
        last.sums.add(result)
        self._covered += 1

    def _halve(self) -> None:
        for one, other in zip(self.points[::2], self.points[1::2], strict=True):
            other.sums.add(one.sums)
        self.points = self.points[1::2]
        self.every *= 2

    def dump(self) -> CurveDocument:
        """Return the points as columns of JSON-able values."""
        means = [point.sums.means() for point in self.points]
        names = dict.fromkeys(name for metrics in means for name in metrics)
        return {
            "examples": [point.examples for point in self.points],
            "learning_rate": [point.learning_rate for point in self.points],
            "metrics": {name: [metrics.get(name) for metrics in means] for name in names},
        }

    def save(self) -> list[object]:
        """Return the whole curve as JSON-able values, for `load`."""
        points = [(one.examples, one.learning_rate, *one.sums.save()) for one in self.points]
        return [self.every, self._covered, points]

    @classmethod
    def load(cls, values: Sequence[Any]) -> Curve:
        """Return the curve whose values `save` returned."""
        loaded = cls()
        loaded.every, loaded._covered, points = values
        loaded.points = [CurvePoint(at, rate, MetricSums(*sums)) for at, rate, *sums in points]
        return loaded


@dataclass(slots=True)
class Lease:
    """A range of examples lent to one incarnation, recorded up to ``done``.

    In a lease to ``evaluate``, ``epoch`` is the number of the pass.
    """

    number: int
    epoch: int
    span: Span
    done: int
    evaluate: bool = False


@dataclass(slots=True)
class Worker:
    """An active worker as the scheduler sees it.

    ``heard`` is the time of its last word, ``disconnected`` the time at which its connection ended.
    ``departed`` is True if its peer lost its slices to others: it may be dead.
    ``pushes`` counts the pushes of ssp and asp that it told of, whether they were applied or given up.
    ``trained`` is the run's training time, in seconds, when the worker joined.
    ``assigned_at`` is the time at which it got work, or last brought some; None: it waits for work, or
    for other workers. ``transient_error`` says in its own words why it could not finish, ``late`` why others do
    its work too. ``in_hand`` has the microbatches that it computes now. ``push_seconds`` is the time that each
    push of its last work took.
    """

    id: PeerId
    device: str
    joined: float
    heard: float
    disconnected: float | None = None
    departed: bool = False
    reports: int = 0
    step: int = 0
    pushes: int = 0
    examples: int = 0
    lease: Lease | None = None
    assigned_at: float | None = None
    in_hand: Microbatches | None = None
    push_seconds: float | None = None
    transient_error: str | None = None
    late: str | None = None
    reported_straggling: bool = False

    trained: float = 0.0
    kind: str = ""
    """What its device has in common with those that compute the same bits."""

    def hear(self, now: float) -> None:
        """Note that it is alive."""
        self.heard, self.disconnected, self.departed = now, None, False


@dataclass(slots=True)
class Epoch:
    """An epoch under way in ssp or asp: positions up to ``lent`` are lent, ``sums`` is done."""

    number: int
    lent: int = 0
    sums: MetricSums = field(default_factory=MetricSums)


@dataclass(slots=True)
class Checkpoints:
    """A run's checkpoints: ``number`` is the last one's, ``asked`` the one that was asked for."""

    asked: int = 0
    number: int = 0
    folder: str | None = None
    error: str | None = None

    def ask(self) -> int:
        """Ask for a checkpoint; return the number it will have at least."""
        self.asked = self.number + 1
        return self.asked

    def note(self, number: int, folder: str | None, error: str | None) -> None:
        """Note a checkpoint that was made, or why it was not."""
        self.number, self.error = number, error
        self.folder = folder if folder is not None else self.folder
