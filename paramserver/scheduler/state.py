"""The records of a run's state: tallies, curves, events, leases, workers, epochs and checkpoints."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.wire.messages.run_document import CurveDocument, EventDocument
from paramserver.wire.messages.scheduler import Microbatches

EPOCH_ENDS_KEPT = 64
"""Epochs, and validations, that a run's status lists: its driver reads them several times a second."""


@dataclass(slots=True)
class Tally:
    """Sums over examples; one with several answers is ``correct`` by the share of right ones."""

    examples: int = 0
    loss: float = 0.0
    correct: float = 0

    def add(self, *results: Tally) -> None:
        """Add results, one after another."""
        for one in results:
            self.examples += one.examples
            self.loss += one.loss
            self.correct += one.correct

    @property
    def mean_loss(self) -> float | None:
        """Loss per example, None without examples."""
        return self.loss / self.examples if self.examples else None

    @property
    def accuracy(self) -> float | None:
        """Share of examples classified right, None without examples."""
        return self.correct / self.examples if self.examples else None


MAX_POINTS = 128
MAX_EVENTS = 64


@dataclass(slots=True)
class CurvePoint:
    """The sum of successive results, and where the last of them stands in the run."""

    examples: int
    learning_rate: float
    tally: Tally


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

    def add(self, result: Tally, examples: int, learning_rate: float) -> None:
        """Add a result that the run had after so many examples."""
        if self._covered == self.every or not self.points:
            if len(self.points) == MAX_POINTS:
                self._halve()
            self.points.append(CurvePoint(examples, learning_rate, Tally()))
            self._covered = 0
        last = self.points[-1]
        last.examples, last.learning_rate = examples, learning_rate
        last.tally.add(result)
        self._covered += 1

    def _halve(self) -> None:
        for one, other in zip(self.points[::2], self.points[1::2], strict=True):
            other.tally.add(one.tally)
        self.points = self.points[1::2]
        self.every *= 2

    def dump(self) -> CurveDocument:
        """Return the points as columns of JSON-able values."""
        return {
            "examples": [point.examples for point in self.points],
            "loss": [point.tally.mean_loss for point in self.points],
            "accuracy": [point.tally.accuracy for point in self.points],
            "learning_rate": [point.learning_rate for point in self.points],
        }

    def save(self) -> list[object]:
        """Return the whole curve as JSON-able values, for `load`."""
        points = [
            (one.examples, one.learning_rate, one.tally.examples, one.tally.loss, one.tally.correct)
            for one in self.points
        ]
        return [self.every, self._covered, points]

    @classmethod
    def load(cls, values: Sequence[Any]) -> Curve:
        """Return the curve whose values `save` returned."""
        loaded = cls()
        loaded.every, loaded._covered, points = values
        loaded.points = [CurvePoint(at, rate, Tally(*sums)) for at, rate, *sums in points]
        return loaded


class Journal:
    """The latest events of a run, for people: at most `MAX_EVENTS`, each with its time."""

    def __init__(self, began: float) -> None:
        self._began = began
        self._events: deque[EventDocument] = deque(maxlen=MAX_EVENTS)

    def __repr__(self) -> str:
        return f"<Journal of {len(self._events)} events>"

    def note(self, text: str, now: float) -> None:
        """Add an event."""
        self._events.append({"at": now - self._began, "text": text})

    def dump(self) -> list[EventDocument]:
        """Return the events, the latest last; ``at`` is in seconds since the attempt began."""
        return list(self._events)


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

    trained: float = 0.0
    kind: str = ""
    """What its device has in common with those that compute the same bits."""

    def hear(self, now: float) -> None:
        """Note that it is alive."""
        self.heard, self.disconnected, self.departed = now, None, False


@dataclass(slots=True)
class Epoch:
    """An epoch under way in ssp or asp: positions up to ``lent`` are lent, ``tally`` is done."""

    number: int
    lent: int = 0
    tally: Tally = field(default_factory=Tally)


class EpochEnd(NamedTuple):
    """A run's progress when an epoch was done; loss and accuracy are of its training.

    ``learning_rate`` is the next update's, ``seconds`` the time spent in training so far. If a layer
    was pretrained, ``pretraining`` is its name, the loss its reconstruction error, and
    ``pseudo_likelihood`` the mean logarithm of that.
    """

    epoch: int
    steps: int
    examples: int
    loss: float | None
    accuracy: float | None
    learning_rate: float
    seconds: float
    pretraining: str | None = None
    pseudo_likelihood: float | None = None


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
