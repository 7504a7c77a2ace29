"""The interface of a descent method, which chooses search directions from dot products only."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from nodes.builtin.solvers.interface import Pair, Summands


@dataclass(frozen=True, slots=True)
class Point:
    """A weight vector at which the objective and its gradient have been evaluated.

    Attributes:
        position: The name of the weight vector.
        gradient: The name of the gradient vector.
        objective: The value of the objective.
        gradient_norm: The L2 norm of the gradient.
    """

    position: str
    gradient: str
    objective: float
    gradient_norm: float

    @property
    def unit_step(self) -> float:
        """The step size that moves the weights a distance of 1 along the gradient.

        Methods use it as the initial step size when they have no better estimate.
        """
        return 1 / self.gradient_norm


@dataclass(frozen=True, slots=True)
class AcceptedStep:
    """A step that the line search accepted.

    Attributes:
        before: The starting point.
        after: The new point, `before + length * direction`.
        direction: The name of the direction vector.
        length: The step size.
        slope_before: The directional derivative at `before`.
        slope_after: The directional derivative at `after`.
    """

    before: Point
    after: Point
    direction: str
    length: float
    slope_before: float
    slope_after: float

    @property
    def secant_length(self) -> float:
        """The step size at which the slope would be zero, by linear interpolation of the two slopes.

        If the slope did not increase during the step, this is simply `length`.
        """
        rise = self.slope_after - self.slope_before
        return -self.length * self.slope_before / rise if rise > 0 else self.length


class VectorRequest(NamedTuple):
    """The vectors and dot products that a descent method asks `Vectors.compute` to compute."""

    create: Mapping[str, Summands]
    dots: Sequence[Pair]


class Method(Protocol):
    """A descent method: it chooses each iteration's search direction, and does no I/O."""

    c2: float
    """The curvature parameter of the strong Wolfe conditions."""

    @property
    def vectors(self) -> Collection[str]:
        """The names of the vectors that the method needs for later directions.

        The current point's position and gradient are not included.
        """

    def direction(self, point: Point) -> tuple[Summands, float]:
        """Return the search direction from `point`, and the initial step size."""

    def request(self, point: Point, position: str, gradient: str) -> VectorRequest:
        """Return the vectors and dot products that `accept` needs for a step to `position`."""

    def accept(self, step: AcceptedStep, products: Mapping[Pair, float]) -> None:
        """Update the state with an accepted step and the dot products named by `request`."""

    def restart(self) -> bool:
        """Clear the method's history, so that its next direction is steepest descent.

        Returns:
            True if there was any history to clear.
        """

    def save(self) -> Any:
        """Return the state as JSON-serializable values."""

    def load(self, values: Any) -> None:
        """Restore the state that `save` returned."""
