"""An in-memory vector store and objective that count their requests."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.solvers.interface import Pair, Summands

Array = npt.NDArray[Any]


class MemoryVectors:
    """Vectors of one dtype; products and sums are computed in float64, and rounded once."""

    def __init__(self, dtype: type[np.floating[Any]], **given: Sequence[float] | Array) -> None:
        self.dtype = dtype
        self.arrays: dict[str, Array] = {
            name: np.asarray(values, dtype) for name, values in given.items()
        }
        self.requests = self.dots = 0
        self.max_vectors = len(given)

    async def compute(
        self,
        create: Mapping[str, Summands],
        dots: Sequence[Pair] = (),
        drop: Collection[str] = (),
    ) -> list[float]:
        self.requests += 1
        self.dots += len(dots)
        for name, summands in create.items():
            self.add(name, sum(c * self.arrays[of].astype(float) for of, c in summands.items()))
        products = [float(self.arrays[a].astype(float) @ self.arrays[b]) for a, b in dots]
        for name in drop:
            del self.arrays[name]
        return products

    def add(self, name: str, values: Any) -> None:
        assert name not in self.arrays, f"{name} is written twice"
        self.arrays[name] = np.asarray(values).astype(self.dtype)
        self.max_vectors = max(self.max_vectors, len(self.arrays))


class Function:
    """Adapts a function that returns (value, gradient) to the `Objective` protocol."""

    def __init__(
        self, vectors: MemoryVectors, function: Callable[[Array], tuple[float, Array]]
    ) -> None:
        self.vectors = vectors
        self.function = function
        self.passes = 0

    async def evaluate(self, point: str, gradient: str) -> float:
        self.passes += 1
        value, slopes = self.function(self.vectors.arrays[point])
        self.vectors.add(gradient, slopes)
        return float(value)
