"""What a solver asks for: vectors that it never sees, and an objective over them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

Terms = Mapping[str, float]
"""A linear combination: the names of vectors, and the coefficient of each."""

Pair = tuple[str, str]
"""The names of two vectors whose dot product is asked for."""


class Vectors(Protocol):
    """Named vectors of one size.

    A vector is written once and never changes. It is dropped when it is of no more use.
    """

    async def compute(
        self,
        made: Mapping[str, Terms],
        dots: Sequence[Pair] = (),
        dropped: Collection[str] = (),
    ) -> list[float]:
        """Make vectors, then return dot products, then drop vectors.

        Each new vector is a linear combination of others, also of those before it in ``made``. This is
        one request to every shard, however much it does.
        """


class Objective(Protocol):
    """A function to minimize, over the same vectors."""

    async def evaluate(self, point: str, gradient: str) -> float:
        """Return the objective at the vector ``point``, and make its gradient the vector ``gradient``.

        The objective may be infinite or NaN, for a point that is too far out. This costs one pass over
        the data.
        """
