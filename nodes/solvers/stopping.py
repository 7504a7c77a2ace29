"""When a solver stops."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

WINDOW = 5
"""The iterations over which the decrease of the objective is judged."""


class StopReason(StrEnum):
    """Why a solver has stopped."""

    GRADIENT_TOLERANCE = "converged: the gradient norm is below the tolerance"
    OBJECTIVE_TOLERANCE = "converged: the decrease of the objective is below the tolerance"
    MAX_PASSES = "reached the maximum number of passes"
    LINE_SEARCH_FAILED = "the line search cannot reduce the objective at float32 precision"
    NOT_FINITE = "the objective is not finite at the initial point"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoppingCriteria:
    """What ends a run of a solver; it looks after each iteration, at ``passes`` before each pass.

    ``gradient`` is a share of the first gradient's norm, ``decrease`` one of the objective, over the
    last 5 iterations. ``passes`` count from the solver's start.
    """

    gradient_tolerance: float = 1e-6
    objective_tolerance: float = 1e-8
    max_passes: int | None = None

    def reached(
        self, objectives: Sequence[float], gradient: float, passes: int
    ) -> StopReason | None:
        """Return the limit that is reached, None if the solver should go on.

        ``objectives`` has the last ones, the newest at the end; ``gradient`` is relative to the first.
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
