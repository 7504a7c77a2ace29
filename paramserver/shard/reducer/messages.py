"""Messages between a script's workers and the reducers.

Workers are identified by their *rank*, which is their index in the plan under which a collective began.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from paramserver.rpc import Count, RequestMessage, message
from paramserver_kernels.codec import CodecName

MAX_CHUNK_SIZE = 1 << 21
"""The most elements in a chunk (8 MiB of float32)."""
MAX_GATHERED_BYTES = 64 << 20
"""The most bytes of parts and notes in one collective."""
MAX_INLINE_BYTES = 256 << 10
"""The most gathered bytes that a reply carries in its metadata."""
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
        signature: A hash of the collective's label, parts and sizes.
        number: The chunk's position. Chunk 0 gathers bytes, and the others add elements.
        size: The number of elements; 0 in chunk 0.
        codec: If set, the chunk's bodies are compressed; see `paramserver.shard.reducer.payloads`.
        dtype: The type of the total; see `paramserver.shard.reducer.precision`.
        hosts: The number of hosts for which the chunks were cut; 0 in chunk 0. An evicted worker may
            have cut for another number, and its chunks must not be mistaken for the members'.
    """

    run: str
    reducers_version: int
    collective: Annotated[int, Field(ge=0)]
    signature: int
    number: Count
    size: Annotated[int, Field(ge=0, le=MAX_CHUNK_SIZE)]
    codec: CodecName | None = None
    dtype: FloatType = "float32"
    hosts: Count = 0


@message(2400)
class Received:
    """Reply to `Contribute` and `RestoreTotal`."""


@message(2401)
class Contribute(RequestMessage[Received]):
    """Send a reducer a worker's sum of the parts ``[start, stop)``, for one chunk of a collective.

    The range is a subtree of the collective's ``parts`` parts, such as microbatches. The body has the
    sum, or is empty for zeros. In chunk 0, it has the parts' bytes instead, joined with `frame`.

    The sum has the chunk's type or is float32, which its length tells. If the contributions to a 16-bit
    chunk have a ``weighting``, the reducer scales the total before it rounds it.
    """

    chunk: ChunkRef
    start: Count
    stop: Count
    parts: Annotated[int, Field(gt=0, le=MAX_PARTS)]
    weighting: Weighting | None = None


@message(2402)
class ChunkTotal:
    """Reply to `AwaitTotal`.

    Attributes:
        size: The total's bytes, which are 0 if no part had a body; None if the worker must ask again.
            The total is the reply's body if the request has ``room`` for exactly this size.
        inline: Otherwise the total, unless it exceeds `MAX_INLINE_BYTES`.
        oldest_label: If set, the oldest worker has begun a different collective, with this label.
    """

    size: Annotated[int, Field(ge=0, le=MAX_GATHERED_BYTES)] | None
    inline: bytes = b""
    oldest_label: str | None = None


@message(2403)
class AwaitTotal(RequestMessage[ChunkTotal]):
    """Tell a reducer that a worker has reached a chunk, and long-poll for the chunk's total.

    For chunk 0, the body is the worker's note, which all workers receive with the total.

    Attributes:
        rank: The worker.
        live: The ranks that it does not know to be evicted, in order. The first is the oldest worker.
        room: The bytes of the buffer for the reply's body.
        label: In chunk 0, a description of the collective for error messages.
        first_lacking: The worker has the totals from chunk 1 up to, but not including, this chunk.
        checks_in: If False, the worker only waits for `ChunkTotal.oldest_label`.
    """

    chunk: ChunkRef
    rank: Rank
    live: Ranks
    room: Count
    label: Annotated[str, Field(max_length=MAX_LABEL_CHARS)] = ""
    first_lacking: Count = 0
    checks_in: bool = True


@message(2404)
class RestoreTotal(RequestMessage[Received]):
    """Send a reducer a chunk's total that the worker received before the reducers changed.

    The body is the total. The reducer serves it to the workers that still lack it, so that all get the
    same bytes.
    """

    chunk: ChunkRef
    rank: Rank
    live: Ranks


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
