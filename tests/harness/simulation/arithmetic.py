"""A worker's compute whose result is known exactly, whoever computes what and when.

A run of M examples has a table of k·M elements, and element j belongs to example j mod M. The gradient
of some examples is 1 at their elements and 0 elsewhere. With learning rate 1 and minibatches of a power
of two, every sum is exact: an element has lost 1/batch for each time that its example was counted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.scheduler.evaluation import Split
from paramserver.spec.run import RunSpec
from paramserver.training.task import (
    FULL_BATCH,
    Compute,
    MicrobatchInfo,
    ReportActivity,
    StepResult,
)

FIRST = 64.0
"""Each element of the first weights."""


def counts(spec: RunSpec, weights: Floats) -> Floats:
    """Return how often each element's example was counted: [k, M]."""
    return ((FIRST - weights) * spec.batch_size).reshape(-1, spec.examples)


class WrongWeights(AssertionError):
    """A worker was given weights that are not those of its step."""


class Arithmetic:
    """Computes for one run; in bsp it checks the weights that it is given."""

    def __init__(self, spec: RunSpec) -> None:
        self._spec = spec
        self._weights = np.empty(0, np.float32)

    def __repr__(self) -> str:
        return f"<Arithmetic of {self._spec.name}>"

    def release_buffers(self) -> None:
        """Keep the weights: they are a copy."""

    def initial_weights(self, seed: int) -> Floats:
        """Make the first weights."""
        return np.full(self._spec.table.size, FIRST, np.float32)

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Mark the elements of the examples."""
        spec = self._spec
        if weights is not None:
            self._weights = weights.copy()
        if spec.table.consistency == "bsp":
            steps = spec.examples // spec.batch_size
            self._check(epoch, (info.step % steps) * spec.batch_size)
        marked = out.reshape(-1, spec.examples)
        marked[:] = 0
        marked[:, start:stop] = 1
        return _result(stop - start)

    def train_locally(
        self,
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        momentum: float | None = None,
    ) -> StepResult:
        """Refuse: no simulated run trains locally."""
        raise NotImplementedError

    def accumulate(
        self,
        weights: Floats | None,
        epoch: int,
        pieces: Sequence[Span],
        rate: float,
        out: Floats,
        more: bool = False,
    ) -> StepResult:
        """Mark the elements of the examples, by the mean gradient of each piece."""
        marked = out.reshape(-1, self._spec.examples)
        if not more:
            marked[:] = 0
        for piece in pieces:
            marked[:, piece.start : piece.stop] += 1 / len(piece)
        return _result(sum(map(len, pieces)))

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Find every example right, if the weights are the last ones."""
        if weights is not None:
            self._weights = weights.copy()
        if self._spec.table.consistency == "bsp":
            self._check(self._spec.epochs, 0)
        return _result(stop - start)

    def _check(self, epoch: int, position: int) -> None:
        """Compare the weights with those of a place in the run."""
        found = counts(self._spec, self._weights)
        wanted = np.full(self._spec.examples, epoch, np.float32)
        wanted[:position] += 1
        if not (found == wanted).all():
            raise WrongWeights(
                f"the weights for epoch {epoch}, position {position}, have counted {found.min():g} "
                f"to {found.max():g}"
            )


def _result(examples: int) -> StepResult:
    return StepResult(examples, {"loss": float(examples), "accuracy": float(examples)})


@dataclass(frozen=True, slots=True)
class ArithmeticBackend:
    """A backend that needs no device and no data."""

    device = "arithmetic"
    kind = ""

    def open(self) -> None:
        """Do nothing: there is no device to open."""

    def build(self, spec: RunSpec, report: ReportActivity) -> tuple[Compute, str]:
        """Return the run's exact arithmetic."""
        report("loading data")
        return Arithmetic(spec), "numbers"
