"""L-BFGS, with the two-loop recursion computed from dot products only."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from nodes.builtin.solvers.interface import Pair, Summands
from nodes.builtin.solvers.method import AcceptedStep, Point, VectorRequest

MIN_CURVATURE = 2.0**-23
"""A correction pair is stored only if the step raised the slope by more than this fraction.

This is the test of L-BFGS-B (Zhu et al. 1997, "Algorithm 778"), with float32's machine epsilon
instead of float64's.
"""


class _CorrectionPair(NamedTuple):
    """The names of one step's position difference (s) and gradient difference (y)."""

    position: str
    gradient: str


class Lbfgs:
    """Limited-memory BFGS (Liu and Nocedal 1989), in vector-free form.

    The direction is a linear combination of the gradient and the correction pairs, whose
    coefficients are computed from dot products (Chen, Wang and Zhou 2014, "Large-scale L-BFGS using
    MapReduce"). Each step needs about `4 * memory` new dot products.

    Args:
        memory: The number of correction pairs to keep.
    """

    c2 = 0.9

    def __init__(self, memory: int = 10) -> None:
        self._memory = memory
        self._history: list[_CorrectionPair] = []
        self._products: dict[Pair, float] = {}

    @property
    def vectors(self) -> Collection[str]:
        """The names of the vectors in the stored correction pairs."""
        return [name for pair in self._history for name in pair]

    def direction(self, point: Point) -> tuple[Summands, float]:
        """Return the quasi-Newton direction and the initial step size.

        The step size is 1, unless there are no correction pairs yet. The direction comes from the
        two-loop recursion (Nocedal and Wright 2006, algorithm 7.4), which here updates the coefficients
        of a linear combination instead of the elements of a vector.
        """
        summands = {point.gradient: -1.0}
        if not self._history:
            return summands, point.unit_step
        alphas = []
        for position, gradient in reversed(self._history):
            alpha = self._product(position, summands) / self._products[position, gradient]
            summands[gradient] = -alpha
            alphas.append(alpha)
        position, gradient = self._history[-1]
        scale = self._products[position, gradient] / self._products[gradient, gradient]
        summands = {name: scale * coefficient for name, coefficient in summands.items()}
        for position, gradient in self._history:
            beta = self._product(gradient, summands) / self._products[position, gradient]
            summands[position] = alphas.pop() - beta
        # Free the oldest pair now, before the next step allocates its own.
        if len(self._history) == self._memory:
            del self._history[0]
        return summands, 1.0

    def request(self, point: Point, position: str, gradient: str) -> VectorRequest:
        """Return the vectors and dot products that L-BFGS needs after a step from `point`.

        The vectors are the step's changes in position and in gradient (its correction pair). The dot
        products are those from which the next search direction is computed.
        """
        new = _CorrectionPair(f"{position}-{point.position}", f"{gradient}-{point.gradient}")
        create = {
            new.position: {position: 1.0, point.position: -1.0},
            new.gradient: {gradient: 1.0, point.gradient: -1.0},
        }
        names = [*self.vectors, *new]
        return VectorRequest(
            create, [(name, new.gradient) for name in names] + [(name, gradient) for name in names]
        )

    def accept(self, step: AcceptedStep, products: Mapping[Pair, float]) -> None:
        """Store the step's correction pair, unless its curvature is too small."""
        before = step.before
        after = step.after
        new = _CorrectionPair(
            f"{after.position}-{before.position}", f"{after.gradient}-{before.gradient}"
        )
        curvature = products[new]
        if curvature > -MIN_CURVATURE * step.length * step.slope_before:
            self._history.append(new)
        self._store_products(products)
        known = {*self.vectors, after.gradient}
        self._products = {
            pair: product for pair, product in self._products.items() if known.issuperset(pair)
        }

    def restart(self) -> bool:
        """Discard all correction pairs, and return True if there were any."""
        had_history = bool(self._history)
        self._history.clear()
        self._products.clear()
        return had_history

    def save(self) -> Any:
        """Return the correction pairs' names and the dot products as JSON-serializable values."""
        return {
            "changes": [*self._history],
            "products": [[a, b, product] for (a, b), product in self._products.items() if a <= b],
        }

    def load(self, values: Any) -> None:
        """Restore the state that `save` returned."""
        self._history = [_CorrectionPair(*names) for names in values["changes"]]
        self._products = {}
        self._store_products({(a, b): product for a, b, product in values["products"]})

    def _store_products(self, products: Mapping[Pair, float]) -> None:
        for (a, b), product in products.items():
            self._products[a, b] = self._products[b, a] = product

    def _product(self, vector: str, summands: Summands) -> float:
        # Unlike sum(), fsum rounds alike in every version of Python.
        return math.fsum(
            coefficient * self._products[vector, name] for name, coefficient in summands.items()
        )
