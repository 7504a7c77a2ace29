"""Compressed pushes and pulls on the applier's thread, and their memory."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import Compression, Consistency, Optimizer, TableSpec
from paramserver.errors import BadMessage, NonFinite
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


def poisoned(halves: int) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function that gives a payload's first block a scale with these bits."""
    return lambda payload: np.concatenate([np.array([halves], np.uint16).view("u1"), payload[2:]])


@pytest.mark.parametrize("size", [1000, MAX_INLINE_SIZE + 1], ids=["inline", "on the thread"])
@pytest.mark.parametrize(
    ("damage", "weight", "error"),
    [
        (lambda payload: payload[:-4], 0.0, BadMessage),
        (poisoned(1), 0.0, BadMessage),
        (poisoned(0x7F80), 0.0, NonFinite),
        (poisoned(0xFBFF), 3e38, NonFinite),
    ],
    ids=["short", "malformed", "infinite", "overflowing"],
)
async def test_a_refused_delta_changes_nothing_and_may_be_sent_again(
    size: int, damage: Callable[[np.ndarray], np.ndarray], weight: float, error: type[Exception]
) -> None:
    spec = SPEC.model_copy(update={"size": size, "min_slice_bytes": 4 * size})
    store = SliceStore()
    (slice_,) = store.assign("t", spec, 0, REFS).slices.values()
    slice_.restore([np.full(size, weight, np.float32)], 0, 0)
    payload = SliceCodec(spec).encode(0, np.ones(size, np.float32))
    async with running_applier() as applier:
        shard = Shard(A, applier, store, wait=60.0)
        with pytest.raises(error):
            await push_delta(shard, damage(payload))
        assert slice_.n == 0
        await push_delta(shard, payload)
    assert (slice_.weights.array == np.float32(weight + 1 / 4)).all()


async def test_a_table_whose_optimizer_has_state_takes_no_deltas() -> None:
    spec = SPEC.model_copy(update={"size": 1000, "optimizer": Optimizer(name="adam")})
    store = SliceStore()
    store.assign("t", spec, 0, REFS)
    payload = SliceCodec(spec).encode(0, np.ones(spec.size, np.float32))
    async with running_applier() as applier:
        with pytest.raises(BadMessage, match="'t' .* takes no deltas"):
            await push_delta(Shard(A, applier, store, wait=60.0), payload)


async def push_delta(shard: Shard, payload: np.ndarray) -> None:
    """Send the first push of one of four workers."""
    message = Push(
        "t", "w", 1, 0, 0, 1.0, [PushedSlice(0, 1, 0)], encoded=True, is_delta=True, workers=4
    )
    request = Request(Mock(), message, None, 1, 0)
    request.body = payload.data
    await await_response(shard.handlers[Push](request))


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
