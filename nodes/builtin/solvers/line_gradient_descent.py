"""Steepest descent with a line search."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from nodes.builtin.solvers.interface import Pair, Summands
from nodes.builtin.solvers.method import AcceptedStep, Point, VectorRequest

RELAXATION = 0.8
"""Each line search starts at this fraction of the previous search's estimated optimal step size."""


class LineGradientDescent:
    """Steepest descent with steps that are deliberately shorter than the optimal step.

    With exact line searches, steepest descent zigzags. Shorter steps need far fewer passes over the
    data (Raydan and Svaiter 2002, "Relaxed steepest descent and Cauchy-Barzilai-Borwein method").
    """

    c2 = 0.9

    def __init__(self) -> None:
        self._initial_step: float | None = None

    @property
    def vectors(self) -> Collection[str]:
        """An empty collection, because this method needs no vector besides the current gradient."""
        return ()

    def direction(self, point: Point) -> tuple[Summands, float]:
        """Return the negative gradient and the initial step size."""
        return {point.gradient: -1.0}, self._initial_step or point.unit_step

    def request(self, point: Point, position: str, gradient: str) -> VectorRequest:
        """Return an empty request, because `accept` needs only the line search's slopes."""
        return VectorRequest({}, ())

    def accept(self, step: AcceptedStep, products: Mapping[Pair, float]) -> None:
        """Estimate the next initial step size from this step's slopes."""
        self._initial_step = RELAXATION * step.secant_length

    def restart(self) -> bool:
        """Return False, because this method has no history to clear."""
        return False

    def save(self) -> Any:
        """Return the next initial step size."""
        return self._initial_step

    def load(self, values: Any) -> None:
        """Restore the state that `save` returned."""
        self._initial_step = values
