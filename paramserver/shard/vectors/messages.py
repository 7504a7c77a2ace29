"""Messages for solver vectors, which are sharded like a table's weights.

Vectors have integer IDs, and ID 0 is the weights. A body concatenates the slices' float32 data in
the order of ``slices``.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.rpc import Count, RequestMessage, message
from paramserver.shard.messages import SliceRef

MAX_SUMMANDS = 1024
"""Maximum total number of summands in the linear combinations of one request."""
MAX_DOTS = 4096

VectorId = Annotated[int, Field(ge=0, le=1 << 53)]
Coefficient = Annotated[float, Field(allow_inf_nan=False)]


class Summand(NamedTuple):
    """One summand of a linear combination: ``coefficient * vector``.

    If ``factor`` is set, the summand is also multiplied elementwise by the vector with that ID.
    """

    coefficient: Coefficient
    vector: VectorId
    factor: VectorId | None


class LinearCombination(NamedTuple):
    """Defines a new ``vector`` as the sum of ``summands``; zero if there are none."""

    vector: VectorId
    summands: Annotated[list[Summand], Field(max_length=MAX_SUMMANDS)]


class DotPair(NamedTuple):
    """The IDs of two vectors whose dot product is requested."""

    left: VectorId
    right: VectorId


@message(2600)
class ComputeReply:
    """Reply to `CombineVectors`. Body: any requested vector.

    Attributes:
        dots: Each slice's partial dot products.
        owner: The highest fencing token that the slices have seen.
    """

    dots: list[list[float]]
    owner: int


@message(2601)
class CombineVectors(RequestMessage[ComputeReply]):
    """Create and delete solver vectors and compute dot products on the shards.

    A client sends each request to all slices, and sends the next only after all have replied.

    Attributes:
        owner: The client's fencing token. With ``request`` it identifies retries.
        request: The client's request counter, starting at 1. Request 0 only asks for the reply's
            ``owner``.
        drop: The vectors to delete.
        put: ID under which to store the vector in the body, if any.
        combinations: The vectors to compute, in order.
        dots: The dot products to return.
        get: ID of the vector to return, if any.
    """

    table: str
    owner: int
    request: Count
    slices: list[SliceRef]
    drop: Annotated[list[VectorId], Field(max_length=MAX_SUMMANDS)]
    put: VectorId | None
    combinations: Annotated[list[LinearCombination], Field(max_length=MAX_SUMMANDS)]
    dots: Annotated[list[DotPair], Field(max_length=MAX_DOTS)]
    get: VectorId | None
