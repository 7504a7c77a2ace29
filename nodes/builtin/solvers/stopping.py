"""The stopping criteria of a solver."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

WINDOW = 5
"""The number of iterations over which the objective's decrease is measured."""


class StopReason(StrEnum):
    """The reason why a solver stopped, as shown to the user."""

    GRADIENT_TOLERANCE = "converged: the gradient norm is below the tolerance"
    OBJECTIVE_TOLERANCE = "converged: the decrease of the objective is below the tolerance"
    MAX_PASSES = "reached the maximum number of passes"
    LINE_SEARCH_FAILED = "the line search cannot reduce the objective at float32 precision"
    NOT_FINITE = "the objective is not finite at the initial point"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoppingCriteria:
    """The conditions that stop a solver.

    Attributes:
        gradient_tolerance: Stop when the gradient norm falls to this fraction of its initial value.
        objective_tolerance: Stop when the relative decrease over `WINDOW` iterations is at most this.
        max_passes: The limit on objective evaluations since the solver's start. It is checked
            before each pass; the tolerances are checked after each iteration.
    """

    gradient_tolerance: float = 1e-6
    objective_tolerance: float = 1e-8
    max_passes: int | None = None

    def reached(
        self, objectives: Sequence[float], gradient: float, passes: int
    ) -> StopReason | None:
        """Return the criterion that is met, or None to continue.

        Args:
            objectives: The recent objective values, oldest first.
            gradient: The gradient norm, relative to the initial one.
            passes: The number of objective evaluations so far.
        """
        if gradient <= self.gradient_tolerance:
            return StopReason.GRADIENT_TOLERANCE
        if len(objectives) > WINDOW:
            decrease = objectives[-1 - WINDOW] - objectives[-1]
            if decrease <= self.objective_tolerance * abs(objectives[-1]):
                return StopReason.OBJECTIVE_TOLERANCE
        if self.max_passes is not None and passes >= self.max_passes:
            return StopReason.MAX_PASSES
        return None
