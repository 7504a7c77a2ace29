"""Nonlinear conjugate gradient."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from nodes.solvers.interface import Pair, Terms
from nodes.solvers.method import Point, Step, Wanted

MAX_OVERLAP = 0.2
"""The share of a gradient that may lie along the one before it (Powell, "Restart procedures", 1977)."""


class ConjugateGradient:
    """The method of Polak and Ribière, for ``size`` weights.

    A direction keeps a share of the one before it. The steepest begins anew after ``size`` steps, and
    if the share would be negative ("PR+"), if two gradients in a row are far from orthogonal, or if the
    direction would not descend. Section 5.2 of Nocedal and Wright, "Numerical Optimization" (2006).
    """

    flatness = 0.1

    def __init__(self, size: int) -> None:
        self._size = size
        self._steps = 0
        self._kept: tuple[str, float] | None = None
        self._slope = 0.0
        self._gain: float | None = None

    def __repr__(self) -> str:
        return f"<ConjugateGradient: {self._steps} steps since the steepest>"

    @property
    def vectors(self) -> Collection[str]:
        """The last direction, if the next one keeps a share of it."""
        return () if self._kept is None else (self._kept[0],)

    def direction(self, point: Point) -> tuple[Terms, float]:
        """Return the conjugate direction; the first step is to gain as much as the last one did."""
        slope = -point.gradient_norm * point.gradient_norm
        terms = {point.gradient: -1.0}
        if self._kept is not None:
            last, share = self._kept
            terms[last] = share
            slope += share * self._slope
        return terms, point.unit_step if self._gain is None else self._gain / slope

    def wanted(self, point: Point, position: str, gradient: str) -> Wanted:
        """Return the product of the two gradients."""
        return Wanted({}, [(point.gradient, gradient)])

    def accept(self, step: Step, products: Mapping[Pair, float]) -> None:
        """Choose what the next direction keeps of this one."""
        old = step.before.gradient_norm * step.before.gradient_norm
        new = step.after.gradient_norm * step.after.gradient_norm
        overlap = products[step.before.gradient, step.after.gradient]
        share = (new - overlap) / old
        self._steps += 1
        if (
            self._steps < self._size
            and share > 0
            and abs(overlap) < MAX_OVERLAP * new
            and share * step.slope_after < new
        ):
            self._kept = step.direction, share
        else:
            self._kept, self._steps = None, 0
        self._slope = step.slope_after
        self._gain = step.length * step.slope_before

    def restart(self) -> bool:
        """Forget the last direction; return False if none was kept."""
        kept, self._kept, self._steps = self._kept, None, 0
        return kept is not None

    def save(self) -> Any:
        """Return what the next direction is made of as JSON-able values, for `load`."""
        return [self._steps, self._kept, self._slope, self._gain]

    def load(self, values: Any) -> None:
        """Take over what `save` returned."""
        self._steps, kept, self._slope, self._gain = values
        self._kept = None if kept is None else (kept[0], kept[1])
