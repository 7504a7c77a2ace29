"""Messages for vectors beside the weights of a table. Kinds 80 to 83, of those of the shard.

A vector has a number, and 0 stands for the weights. Bodies are the slices' float32 ranges one after
another, in the order of ``slices``.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import Field

from paramserver.wire.messages.shard import Count, SliceRef
from paramserver.wire.registry import RequestMessage, message

MAX_TERMS = 1024
"""Terms of all vectors that one request makes."""
MAX_DOTS = 4096

VectorId = Annotated[int, Field(ge=0, le=1 << 53)]
Coefficient = Annotated[float, Field(allow_inf_nan=False)]


class Term(NamedTuple):
    """A vector times a number, and times another vector element by element if there is one."""

    coefficient: Coefficient
    vector: VectorId
    factor: VectorId | None


class LinearCombination(NamedTuple):
    """A vector to make: the sum of its terms, zero without any."""

    vector: VectorId
    terms: Annotated[list[Term], Field(max_length=MAX_TERMS)]


class DotPair(NamedTuple):
    """Two vectors whose dot product is asked for."""

    left: VectorId
    right: VectorId


@message(81)
class ComputeReply:
    """Answer to `Compute`: of each slice, its part of each dot product. Body: the vector ``get``."""

    dots: list[list[float]]


@message(80)
class Compute(RequestMessage[ComputeReply]):
    """Drop vectors, take the one in the body, make others in their order, and return dot products.

    The id is (owner, request): the incarnation of a program, and the number of its request from 1 on.
    Each request goes to all slices, and the next one after all have answered. ``put`` is the number
    of the vector in the body, ``get`` that of the vector to return.
    """

    table: str
    owner: int
    request: Count
    slices: list[SliceRef]
    drop: Annotated[list[VectorId], Field(max_length=MAX_TERMS)]
    put: VectorId | None
    combinations: Annotated[list[LinearCombination], Field(max_length=MAX_TERMS)]
    dots: Annotated[list[DotPair], Field(max_length=MAX_DOTS)]
    get: VectorId | None
