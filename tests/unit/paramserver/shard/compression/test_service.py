"""Compressed pushes and pulls on the applier's thread, and their memory."""

from __future__ import annotations

import asyncio
import threading
import weakref
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Compression, Consistency, TableSpec
from paramserver.rpc.requests import Request, await_response
from paramserver.shard.compression import service as compressed
from paramserver.shard.compression.slices import MAX_INLINE_SIZE, ErrorFeedback, SliceCodec
from paramserver.shard.handlers.steps import MAX_INLINE_NORM_SIZE
from paramserver.shard.messages import Pull, Push, PushedSlice, PushSums, SliceRef, Subtree
from paramserver.shard.rows.partition import RowMemory
from paramserver.shard.service import Shard
from paramserver.shard.store import SliceStore
from tests.harness.shard import ADD, A, running_applier

SPEC = TableSpec(size=MAX_INLINE_SIZE + 1, compression=Compression(codec="int8"))
REFS = [SliceRef(0, 1)]


@pytest.mark.usefixtures("pooled")
async def test_pull_keeps_its_weights_until_the_thread_is_done() -> None:
    table = SliceStore().assign("t", SPEC, 0, REFS)
    released = threading.Event()
    slice_ = table.slices[0]
    ones = np.ones(slice_.size, np.float32)
    slice_.restore([table.buffers.copy(ones)], 0, 0)
    async with running_applier() as applier:
        applier.run_codec(lambda _: released.wait(60))
        message = Pull("t", REFS, None, False, worker="w", shadows=(0,))
        reply = compressed.pull_reply(applier, table, [slice_], message, uncommitted=False, extra=0)
        assert isinstance(reply, asyncio.Future)
        for _ in range(3):
            slice_.publish(table.buffers.copy(2 * ones), bounded=True)
        released.set()
        assert b"".join((await reply).body) == ones.tobytes()


@pytest.mark.parametrize("consistency", ["asp", "bsp"])
async def test_a_burst_of_pushes_is_not_held_decoded(
    monkeypatch: pytest.MonkeyPatch, consistency: Consistency
) -> None:
    size = MAX_INLINE_NORM_SIZE + 1
    workers = 16
    microbatches = workers if consistency == "bsp" else 1
    settings = {"size": size, "optimizer": ADD, "consistency": consistency}
    spec = SPEC.model_copy(update={**settings, "microbatches": microbatches})
    store = SliceStore()
    refs = [SliceRef(index, 1) for index in range(spec.slices)]
    table = store.assign("t", spec, 0, refs)
    for slice_ in table.slices.values():
        slice_.restore([np.zeros(slice_.size, np.float32)], 0, 0)
    body = ErrorFeedback(SliceCodec(spec)).encode(np.ones(size, np.float32)).payloads.data
    decode = SliceCodec.decode
    alive = list[weakref.ref[Any]]()
    counts = list[int]()

    def watched(*arguments: Any) -> Floats:
        values = decode(*arguments)
        alive.append(weakref.ref(values.base))
        counts.append(sum(one() is not None for one in alive))
        return values

    def is_committed() -> bool:
        """Let every push wait for its commit until the last has been applied."""
        return table.applied == workers

    monkeypatch.setattr(SliceCodec, "decode", watched)
    if consistency == "asp":
        table.replication = Mock(transferred=0, commit_condition=lambda _: is_committed)
    async with running_applier() as applier:
        handlers = Shard(A, applier, store, wait=60.0).handlers
        replies = []
        for at in range(workers):
            pushed = [PushedSlice(*ref, 0) for ref in refs]
            sums = [Subtree(at, at + 1, 1)]
            message = (
                Push("t", f"w{at}", 1, 0, 0, 1.0, pushed, encoded=True)
                if consistency == "asp"
                else PushSums("t", f"w{at}", 1, 0, workers, sums, refs, wait=60.0, encoded=True)
            )
            request = Request(Mock(), message, None, at, 0)
            request.body = body
            replies.append(await_response(handlers[type(message)](request)))
        await asyncio.gather(*replies)
    assert table.slices[0].weights.array[0] == -workers / microbatches
    assert max(counts) <= workers / 2


def test_tables_share_half_of_the_free_memory() -> None:
    store = SliceStore(RowMemory(limit=4 * SPEC.size * 20))
    for name, spec in (
        ("a", SPEC),
        ("b", SPEC),
        ("idle", SPEC),
        ("plain", TableSpec(size=SPEC.size)),
    ):
        store.assign(name, spec, 0, REFS)
    for name in "a", "b":  # as after a compressed pull
        store.tables[name].has_shadows = True
    store.memory.dense = 4 * SPEC.size * 8
    assert compressed.extra_copies(store) == 3
    store.memory.dense *= 3
    assert compressed.extra_copies(store) == 0
