"""Nonlinear conjugate gradient."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from nodes.builtin.solvers.interface import Pair, Summands
from nodes.builtin.solvers.method import AcceptedStep, Point, VectorRequest

MAX_OVERLAP = 0.2
"""The value of |g_new · g_old| / |g_new|² at which the method restarts with steepest descent.

Consecutive gradients should be nearly orthogonal (Powell 1977, "Restart procedures").
"""


class ConjugateGradient:
    """The Polak-Ribière conjugate gradient method (PR+).

    Source: Nocedal and Wright 2006, "Numerical Optimization", section 5.2.

    It restarts with steepest descent after `size` steps, if beta is not positive, if consecutive
    gradients are far from orthogonal, or if the new direction is not a descent direction.

    Args:
        size: The number of weights.
    """

    c2 = 0.1

    def __init__(self, size: int) -> None:
        self._size = size
        self._steps = 0
        self._previous: tuple[str, float] | None = None
        self._slope = 0.0
        self._expected_decrease: float | None = None

    @property
    def vectors(self) -> Collection[str]:
        """The name of the vector that holds the previous search direction, if there is one."""
        return () if self._previous is None else (self._previous[0],)

    def direction(self, point: Point) -> tuple[Summands, float]:
        """Return the conjugate direction and the initial step size.

        The step size is chosen so that, to first order, the objective falls by as much as in the
        previous step.
        """
        slope = -point.gradient_norm * point.gradient_norm
        summands = {point.gradient: -1.0}
        if self._previous is not None:
            last, beta = self._previous
            summands[last] = beta
            slope += beta * self._slope
        return (
            summands,
            point.unit_step if self._expected_decrease is None else self._expected_decrease / slope,
        )

    def request(self, point: Point, position: str, gradient: str) -> VectorRequest:
        """Request the dot product of the old and the new gradient, which `accept` needs."""
        return VectorRequest({}, [(point.gradient, gradient)])

    def accept(self, step: AcceptedStep, products: Mapping[Pair, float]) -> None:
        """Compute beta, the weight of this step's direction in the next direction.

        If one of the restart conditions holds, the next direction is steepest descent instead.
        """
        old = step.before.gradient_norm * step.before.gradient_norm
        new = step.after.gradient_norm * step.after.gradient_norm
        overlap = products[step.before.gradient, step.after.gradient]
        beta = (new - overlap) / old
        self._steps += 1
        if (
            self._steps < self._size
            and beta > 0
            and abs(overlap) < MAX_OVERLAP * new
            and beta * step.slope_after < new
        ):
            self._previous = step.direction, beta
        else:
            self._previous = None
            self._steps = 0
        self._slope = step.slope_after
        self._expected_decrease = step.length * step.slope_before

    def restart(self) -> bool:
        """Discard the previous direction, and return True if there was one."""
        previous = self._previous
        self._previous = None
        self._steps = 0
        return previous is not None

    def save(self) -> Any:
        """Return the state as JSON-serializable values."""
        return [self._steps, self._previous, self._slope, self._expected_decrease]

    def load(self, values: Any) -> None:
        """Restore the state that `save` returned."""
        self._steps, previous, self._slope, self._expected_decrease = values
        self._previous = None if previous is None else (previous[0], previous[1])
