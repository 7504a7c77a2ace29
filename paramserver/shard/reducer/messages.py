"""Messages between a script's workers and the reducers.

Workers are identified by their *rank*, which is their index in the plan under which a collective began.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from dataclasses import field
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from paramserver.base import Span
from paramserver.rpc import Count, Done, RequestMessage, message
from paramserver_kernels.codec import CodecName

MAX_CHUNK_SIZE = 1 << 21
"""The most elements in a chunk (8 MiB of float32)."""
MAX_GATHERED_BYTES = 64 << 20
"""The most bytes of parts and notes in one collective."""
MAX_LABEL_CHARS = 500
MAX_PARTS = 1 << 24
_LENGTH = struct.Struct("<I")

Rank = Annotated[int, Field(ge=0, lt=1 << 16)]
Ranks = Annotated[list[Rank], Field(min_length=1, max_length=1 << 16)]
FloatType = Literal["float32", "bfloat16", "float16"]
_Weight = Annotated[float, Field(ge=0, le=1e300)]


class Weighting(NamedTuple):
    """The weights of some microbatches in a step's weighted mean.

    The step's gradient is the sum of all gradients, times ``unit``, divided by the sum of all weights.

    Attributes:
        unit: The weight at which a microbatch's loss is not scaled, or 0 if a loss is a sum.
        weights: The weight of each microbatch that has a loss.
    """

    unit: _Weight
    weights: list[_Weight]


class ChunkRef(NamedTuple):
    """Identifies a chunk of a collective.

    Attributes:
        run: The run's name.
        reducers_version: The version of the run's reducers in the sender's cluster map.
        collective: The collective's number. Numbers increase, but have gaps.
        signature: A hash of the collective's label, parts and sizes. Except in chunk 0, it also covers
            how the chunks were cut. An evicted worker may have cut them in another way, and its chunks
            must not be mistaken for the members'.
        number: The chunk's position. Chunk 0 gathers bytes, and the others add elements.
        size: The number of elements; 0 in chunk 0.
        codec: If set, the chunk's bodies are compressed; see `paramserver.shard.reducer.payloads`.
        dtype: The type of the total; see `paramserver.shard.reducer.precision`.
    """

    run: str
    reducers_version: int
    collective: Annotated[int, Field(ge=0)]
    signature: int
    number: Count
    size: Annotated[int, Field(ge=0, le=MAX_CHUNK_SIZE)]
    codec: CodecName | None = None
    dtype: FloatType = "float32"


class GroupSubtree(NamedTuple):
    """Some of a collective's parts, such as microbatches, that are added up before any others.

    The parts are divided into groups. Each group is added in the order of the reduction tree, and so
    are the sums of the groups; see `paramserver.config.spec.reduction`. A collective whose order is
    fixed has one group. Any other has a group for each host, so that one sum covers a host's parts.

    Attributes:
        start: The first part, counted from the start of its group.
        stop: The end of the parts, counted in the same way.
        parts: The number of parts in the group.
        group: The group's position.
        groups: The number of groups.
    """

    start: Count
    stop: Count
    parts: Annotated[int, Field(gt=0, le=MAX_PARTS)]
    group: Count = 0
    groups: Annotated[int, Field(gt=0, le=MAX_PARTS)] = 1

    @property
    def span(self) -> Span:
        """The parts, counted from the start of their group."""
        return Span(self.start, self.stop)


class SumHeader(NamedTuple):
    """Describes the sum of a subtree in the body of a `ReduceChunk`.

    The sum has the chunk's type or is float32. In chunk 0, it has the parts' bytes instead, joined with
    `frame`.

    Attributes:
        subtree: The parts.
        size: The bytes that the sum takes in the body; 0 for zeros.
        weighting: If the sums of a 16-bit chunk have one, the reducer scales the total before it rounds
            it.
        original_size: If the sum is compressed without loss, its bytes before that; otherwise 0.
    """

    subtree: GroupSubtree
    size: Count
    weighting: Weighting | None = None
    original_size: Annotated[int, Field(ge=0, le=4 * MAX_CHUNK_SIZE)] = 0


class Route(NamedTuple):
    """Asks the receiver of a request to act as the aggregator of its host for the chunk.

    Attributes:
        reducer: The position of the chunk's reducer among the run's reducers.
        neighbors: The ranks on this host, including any that were evicted.
        may_round: True if their sum may be rounded to bfloat16 for its way to the reducer.
    """

    reducer: Count
    neighbors: Ranks
    may_round: bool


@message(2402)
class ChunkTotal:
    """Reply to `ReduceChunk`, whose body is the total if the request has ``room`` for it.

    Attributes:
        size: The total's bytes, which are 0 if all sums were zeros; None if the sender must ask again.
        is_compressed: True if the total is compressed without loss.
        evicted: The ranks that the request has listed as live, but that another check-in has not.
        oldest_label: If set, the oldest worker has begun a different collective, with this label.
    """

    size: Annotated[int, Field(ge=0, le=MAX_GATHERED_BYTES)] | None
    is_compressed: bool = False
    evicted: list[Rank] = field(default_factory=list)
    oldest_label: str | None = None


@message(2403)
class ReduceChunk(RequestMessage[ChunkTotal]):
    """Send a reducer sums of a chunk, check in to that chunk, and long-poll for its total.

    The body has the ``sums``. In chunk 0, the worker's note follows them, which all workers receive
    with the total. After any reply, the reducer has the sums, so the next poll needs none.

    Attributes:
        ranks: The worker, or the workers for which an aggregator speaks.
        live: The ranks that they do not know to be evicted, in order. The first is the oldest worker.
        room: The most bytes that the reply's body may have.
        sums: What the body holds.
        first_lacking: The workers have the totals from chunk 1 up to, but not including, this chunk.
        compresses: True if whatever crosses the network for this request should be compressed without
            loss.
        route: Set if the request goes to an aggregator.
        label: In chunk 0, a description of the collective for error messages.
        checks_in: If False, the worker only waits for `ChunkTotal.oldest_label`.
    """

    accepts_shorter_reply = True

    chunk: ChunkRef
    ranks: Ranks
    live: Ranks
    room: Count
    sums: list[SumHeader]
    first_lacking: Count
    compresses: bool = False
    route: Route | None = None
    label: Annotated[str, Field(max_length=MAX_LABEL_CHARS)] = ""
    checks_in: bool = True


@message(2404)
class RestoreTotal(RequestMessage[Done]):
    """Send a reducer a chunk's total that the worker received before the reducers changed.

    The body is the total. The reducer serves it to the workers that still lack it, so that all get the
    same bytes. With a ``route``, the request has no body, and only tells the aggregator not to wait for
    this worker.
    """

    chunk: ChunkRef
    rank: Rank
    live: Ranks
    route: Route | None = None


def frame(items: Iterable[bytes]) -> bytes:
    """Join byte strings, each prefixed with its length, so that `unframe` can split them again.

    Two results can be concatenated without decoding them.
    """
    return b"".join([piece for item in items for piece in (_LENGTH.pack(len(item)), item)])


def unframe(data: bytes) -> list[bytes]:
    """Return the byte strings that `frame` has joined."""
    items = []
    start = 0
    while (first := start + _LENGTH.size) <= len(data):
        start = first + _LENGTH.unpack_from(data, start)[0]
        items.append(data[first:start])
    return items
