"""The bytes of a chunk on the network, in both directions. No I/O.

A chunk travels as it is, compressed without loss, or in the form of a lossy codec.

With a codec, a payload with four bytes per element is plain float32. That form carries what the codec
cannot, such as the infinities that a GradScaler must see, and chunks so small that it would enlarge
them. Any shorter payload is the codec's. The length of a top-k payload tells how many values each block
keeps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats, Span
from paramserver.errors import BadMessage
from paramserver.rpc import Buffer
from paramserver.shard.compression.slices import Bytes
from paramserver.shard.reducer.lossless import compress_lossless, decompress_lossless
from paramserver.shard.reducer.messages import (
    ChunkRef,
    ChunkTotal,
    GroupSubtree,
    SumHeader,
    Weighting,
)
from paramserver.shard.reducer.precision import STORAGE_TYPES, Elements
from paramserver_kernels.codec import QUANTIZERS, REFERENCE, Codec, CodecName, CodecRunner
from paramserver_kernels.engine.magnitude import is_bounded
from paramserver_kernels.errors import KernelError, MalformedPayload, NotFinite


class OutgoingSum(NamedTuple):
    """One chunk of a subtree's sum. ``pieces`` has its bytes, and is empty for zeros."""

    subtree: GroupSubtree
    weighting: Weighting | None
    pieces: Sequence[Buffer]


def encode_sums(
    ref: ChunkRef, sums: Sequence[OutgoingSum], *, compresses: bool
) -> tuple[list[SumHeader], list[Buffer]]:
    """Return the headers and the body of a `ReduceChunk` that carries ``sums``."""
    headers = []
    body: list[Buffer] = []
    for subtree, weighting, pieces in sums:
        size = sum(map(len, pieces))
        if compresses and size and (payload := compress_lossless(pieces, ref.size)):
            headers.append(SumHeader(subtree, len(payload), weighting, size))
            body.append(payload)
        else:
            headers.append(SumHeader(subtree, size, weighting))
            body += pieces
    return headers, body


def total_room(ref: ChunkRef) -> int:
    """Return the most bytes that the total of a chunk of elements can have."""
    return ref.size * STORAGE_TYPES["float32" if ref.codec else ref.dtype].itemsize


def decode_total(ref: ChunkRef, reply: ChunkTotal, into: memoryview) -> memoryview:
    """Undo any lossless compression of the total that a reply has left in ``into``, and return it.

    Raises:
        BadMessage: The total is invalid.
    """
    total = into[: reply.size]
    if reply.is_compressed:
        decompress_lossless(total, into, ref.size)
        return into
    if ref.size and not ref.codec and reply.size not in (0, len(into)):
        raise BadMessage(f"a reducer's total has {reply.size} bytes, not {len(into)}")
    return total


def payload_size(codec: Codec, size: int) -> int:
    """Return the size in bytes of a chunk of ``size`` finite elements after `compress`."""
    return 4 * min(codec.layout(size).words, size)


def padded_size(name: CodecName | None, size: int) -> int:
    """Round a number of elements up, so that payloads of an integer codec can be cut and joined there.

    The scales of two blocks share a word, so that is a multiple of two blocks.
    """
    unit = 2 * QUANTIZERS[name][1] if name else 1
    return -(-size // unit) * unit


def payload_parts(name: CodecName | None, payload: Elements, span: Span) -> list[Elements]:
    """Return the views of a vector's payload that, one after the other, encode the elements ``span``.

    Args:
        name: An integer codec, whose payload is uint8, or None for a vector of float32.
        payload: The payload. The vector's length and both ends of ``span`` are a `padded_size`.
        span: The elements.

    Returns:
        The scales and the integers or, without a codec, the elements.
    """
    if name is None:
        return [payload[span.start : span.stop]]
    bits, block = QUANTIZERS[name]
    scales = 2 * (payload.size // (2 + block * bits // 8))
    return [
        payload[2 * span.start // block : 2 * span.stop // block],
        payload[scales + span.start * bits // 8 : scales + span.stop * bits // 8],
    ]


def join_payloads(spans: Sequence[Sequence[Elements]]) -> Elements:
    """Return a vector's payload, given the `payload_parts` of its consecutive spans."""
    return np.concatenate([part for parts in zip(*spans, strict=True) for part in parts])


def compress(
    codec: Codec, values: Floats, residual: Floats | None = None, runner: CodecRunner = REFERENCE
) -> Bytes:
    """Compress a chunk's float32 ``values`` for sending, with error feedback in ``residual`` if given.

    Values that the codec cannot represent or would not shrink are sent uncompressed. The result is then
    a view of ``values``, and the residual is unchanged.
    """
    words = payload_size(codec, values.size) // 4
    if words == values.size or not is_bounded(values):
        return values.view(np.uint8)
    payload = np.empty(words, np.uint32)
    runner.encode(codec, values, payload, residual=residual)
    return payload.view(np.uint8)


def compress_total(name: CodecName, total: Floats, runner: CodecRunner = REFERENCE) -> Bytes:
    """Compress a chunk's total with the codec ``name``, for a reducer's reply to the workers.

    A reducer has no error feedback, so top-k keeps every value that some worker has sent.
    """
    kept = 1
    if name == "top_k":
        starts = np.arange(0, total.size, Codec(name).layout(total.size).block)
        kept = max(int(np.add.reduceat(total != 0, starts, dtype=np.int32).max()), 1)
    return compress(_keeping(name, total.size, kept), total, runner=runner)


def decompress(
    name: CodecName, payload: Buffer, out: Floats, runner: CodecRunner = REFERENCE
) -> None:
    """Decode an untrusted payload into ``out``, or raise `BadMessage`."""
    if len(payload) == out.nbytes:
        out[:] = np.frombuffer(payload, np.float32)
        return
    kept = len(payload) // 4 // Codec(name).layout(out.size).blocks
    codec = _keeping(name, out.size, max(kept, 1))
    try:
        runner.decode(codec, np.frombuffer(payload, np.uint32), out)
    except (KernelError, MalformedPayload, NotFinite, ValueError) as error:
        raise BadMessage(f"a compressed chunk is invalid: {error}") from None


def _keeping(name: CodecName, size: int, kept: int) -> Codec:
    """Return the codec ``name`` for ``size`` elements, set so that top-k keeps ``kept`` per block."""
    return Codec(name, (kept - 0.5) / Codec(name).layout(size).block)
