"""Decodes a shard's pushes and encodes its pulls, using the applier's thread for large arrays."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from paramserver.base import Floats
from paramserver.config import ITEMSIZE, RESERVED_COPIES, RUN_TABLE_SUFFIX
from paramserver.errors import BadMessage, OutOfMemory
from paramserver.rpc import HandlerResult, Response, await_response
from paramserver.shard.applier import Applier
from paramserver.shard.messages import Pull, PullReply, SliceVersion
from paramserver.shard.replies import committed_step
from paramserver.shard.slice import Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable
from paramserver_kernels.codec import CodecRunner

MAX_DECODED_BYTES = 256 << 20
"""The maximum decoded size, in bytes, of all the sums in a request except the first.

The frame limit does not bound this size, because top-k data can grow a thousandfold when decoded.
"""
SHADOW_FRACTION = 0.5
"""The fraction of a shard's free memory that shadows may use.

The rest is left for checkpoints.
"""


def encoded_size(table: ShardTable, slices: Sequence[Slice]) -> int:
    """Return the bytes of one encoded gradient; raise `BadMessage` if the table has no codec."""
    if table.codec is None:
        raise BadMessage(f"table {table.name!r} has no compression")
    return sum([table.codec.sizes[slice_.index] for slice_ in slices])


def after_decoding(
    applier: Applier,
    table: ShardTable,
    slices: Sequence[Slice],
    count: int,
    body: memoryview,
    then: Callable[[Floats], HandlerResult],
) -> HandlerResult:
    """Decode the ``count`` gradients at the start of a push's body, and pass them to ``then``.

    A large push is decoded on another thread, and the cluster map may change meanwhile. So ``then``
    must look up the table and its slices again.

    Raises:
        BadMessage, NonFinite, OutOfMemory: The push is refused; nothing was changed.
    """
    payloads = np.frombuffer(body, np.uint8)[: count * encoded_size(table, slices)]
    size = sum([slice_.size for slice_ in slices])
    if ITEMSIZE * (count - 1) * size > MAX_DECODED_BYTES:
        raise BadMessage(f"{count} compressed sums are too many for one request")

    def decode(runner: CodecRunner) -> Floats:
        assert table.codec is not None
        try:
            return table.codec.decode([slice_.index for slice_ in slices] * count, payloads, runner)
        except MemoryError:
            raise OutOfMemory(f"no memory to decode a push to table {table.name!r}") from None

    async def later() -> Response:
        return await await_response(then(await applier.decode_push(table, decode)))

    runner = applier.inline_codec(table, count * size)
    return later() if runner is None else then(decode(runner))


def extra_copies(store: SliceStore) -> float:
    """Return how many extra copies of each compressed slice the shard can afford to keep.

    The copies may take `SHADOW_FRACTION` of the unused part of ``cluster.shard_memory``.
    """
    compressed = [table for table in store.tables.values() if table.has_shadows]
    size = sum([len(table.slices) * table.bounds[1] * ITEMSIZE for table in compressed])
    return SHADOW_FRACTION * max(store.memory.limit - store.memory.used, 0) / max(size, 1)


def pull_reply(
    applier: Applier,
    table: ShardTable,
    slices: Sequence[Slice],
    message: Pull,
    *,
    uncommitted: bool,
    extra: float,
) -> HandlerResult:
    """Build the reply to a compressed pull.

    The reply updates the worker's approximate copy, or *shadow*, of each slice's weights. See
    `SliceShadows.pull` for the contents of the reply.
    """
    shadows = [slice_.shadows for slice_ in slices if slice_.shadows is not None]
    if len(shadows) != len(message.shadows):
        raise BadMessage(
            f"a pull has {len(message.shadows)} shadows of {len(shadows)} compressed slices"
        )
    found = {slice_: slice_.version(message.step, uncommitted=uncommitted) for slice_ in slices}
    versions = [SliceVersion(s.chain_version, v.n, v.step) for s, v in found.items()]
    committed = committed_step(slices)
    if not table.name.endswith(RUN_TABLE_SUFFIX):
        extra -= RESERVED_COPIES  # nothing is reserved for a client's table

    def reply(runner: CodecRunner) -> Response:
        pulled = [
            own.pull(message.worker, old, weights.array, weights.n, runner, extra)
            for own, old, weights in zip(shadows, message.shadows, found.values(), strict=True)
        ]
        names, body = zip(*pulled, strict=True)
        return Response(PullReply(True, versions, committed, names), body)

    runner = applier.inline_codec(table, sum([slice_.size for slice_ in slices]))
    return applier.run_codec(reply) if runner is None else reply(runner)
