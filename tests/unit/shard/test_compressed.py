"""Compressed pulls on the applier's thread, and the memory of their views."""

from __future__ import annotations

import asyncio
import threading

import numpy as np
import pytest

from paramserver.compression.slices import MAX_INLINE_SIZE
from paramserver.compression.views import NO_VIEW
from paramserver.shard import compressed
from paramserver.shard.rows.partition import RowMemory
from paramserver.shard.store import SliceStore
from paramserver.spec.table import Compression, TableSpec
from paramserver.wire.messages.shard import Pull, SliceRef
from tests.harness.shard import running_applier

SPEC = TableSpec(size=MAX_INLINE_SIZE + 1, compression=Compression(codec="int8"))
REFS = [SliceRef(0, 1)]


@pytest.mark.parametrize("view", [NO_VIEW, 99])
async def test_canceled_pull_keeps_its_weights_until_the_thread_is_done(view: int) -> None:
    table, released = SliceStore().assign("t", SPEC, 0, REFS), threading.Event()
    slice_ = table.slices[0]
    slice_.restore(np.ones(slice_.size, np.float32), (), 0, 0)
    async with running_applier() as applier:
        applier.run_codec(lambda _: released.wait(60))
        message = Pull("t", REFS, None, False, worker="w", views=(view,))
        reply = compressed.pull_reply(applier, table, [slice_], message, uncommitted=False, spare=0)
        assert isinstance(reply, asyncio.Future)
        reply.cancel()
        await asyncio.wait([reply])
        pins = slice_.weights.pins
        released.set()
        await applier.run_codec(lambda _: None)
        assert (pins, slice_.weights.pins) == (1, 0)


def test_tables_share_half_of_the_free_memory() -> None:
    store = SliceStore(RowMemory(limit=4 * SPEC.size * 20))
    for name, spec in ("a", SPEC), ("b", SPEC), ("plain", TableSpec(size=SPEC.size)):
        store.assign(name, spec, 0, REFS)
    store.memory.dense = 4 * SPEC.size * 8
    assert compressed.spare_copies(store) == 3
    store.memory.dense *= 3
    assert compressed.spare_copies(store) == 0
