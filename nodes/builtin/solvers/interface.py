"""The interfaces that a solver depends on: a store of named vectors, and an objective function."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

Summands = Mapping[str, float]
"""A linear combination: a mapping from vector name to coefficient."""

Pair = tuple[str, str]
"""The names of the two vectors of a dot product."""


class Vectors(Protocol):
    """A store of named vectors of equal size. Each vector is written once and is then immutable."""

    async def compute(
        self, create: Mapping[str, Summands], dots: Sequence[Pair] = (), drop: Collection[str] = ()
    ) -> list[float]:
        """Create vectors, compute dot products and delete vectors, in one request per shard.

        Args:
            create: The new vectors. Each can refer to earlier entries.
            dots: The dot products to compute after that.
            drop: The vectors to delete at the end.

        Returns:
            The dot products, in the order of `dots`.
        """


class Objective(Protocol):
    """A function to minimize, whose argument and gradient are named vectors."""

    async def evaluate(self, point: str, gradient: str) -> float:
        """Return the objective at the vector `point`, and store its gradient as a new vector.

        `gradient` is the name of that new vector. An evaluation costs one pass over the data. The
        result can be infinite or NaN if the computation overflows.
        """
