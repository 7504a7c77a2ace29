"""The interface between the training loop and a model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.scheduler.evaluation import Split


class Share(NamedTuple):
    """The share of a step that a worker computes: a ``microbatch`` of so many ``microbatches``, counted from 0.

    ``examples`` are those of the whole step.
    """

    step: int = 0
    microbatch: int = 0
    microbatches: int = 1
    examples: int = 0


WHOLE = Share()
"""The share of a minibatch that is no microbatch of a step."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of one minibatch, or of the minibatches of several local steps.

    Attributes:
        examples: Number of examples in the minibatches.
        sums: Metrics summed over the examples, by name: "loss" and whatever else the task
            measures, such as "accuracy" (the number of correct predictions). Runs report each sum
            divided by the number of examples. `paramserver.spec.run.Sums` has the limits.
        finite: False if the loss, or the update to be pushed, contains NaN or infinity.
        measured: Task-defined statistics of test examples, passed to the driver unchanged.
    """

    examples: int
    sums: Mapping[str, float]
    finite: bool = True
    measured: bytes = b""

    def __add__(self, other: StepResult) -> StepResult:
        """Return the combined result of both minibatches, without `measured`."""
        sums = dict(self.sums)
        for name, value in other.sums.items():
            sums[name] = sums.get(name, 0.0) + value
        return StepResult(self.examples + other.examples, sums, self.finite and other.finite)


class Compute(Protocol):
    """The numerical side of a worker. Every call blocks; all come from one thread."""

    def forget(self) -> None:
        """Let go of the arrays that calls have brought: another worker brings its own."""

    def initial_weights(self, seed: int) -> Floats:
        """Make the model's first weights."""

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        share: Share = WHOLE,
    ) -> StepResult:
        """Compute the gradient summed over positions ``[start, stop)`` of the epoch's order.

        ``weights`` None means the previous call's. The gradient is written to ``out``. ``share`` says
        which microbatch of a step it is.
        """

    def local(
        self,
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        momentum: float | None = None,
    ) -> StepResult:
        """Train from ``weights`` by one local step on each piece of the epoch's order.

        ``weights`` None means the previous call's, before its local steps. What the run's mode pushes
        is written to ``out``; the result sums over the steps.
        """

    def accrue(
        self,
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        more: bool = False,
    ) -> StepResult:
        """Take one step of plain SGD on each piece, and add up their mean gradients.

        ``weights`` None means those that the previous call's steps have made. The sum is written to
        ``out``, or with ``more`` added to it.
        """

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Compute the metrics over examples ``[start, stop)`` of a split."""
