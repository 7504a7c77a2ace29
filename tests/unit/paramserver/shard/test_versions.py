"""An array never changes while a reader refers to it, and its memory is reused right afterward."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.config.spec.table import Optimizer
from paramserver.shard.replies import pull_reply
from tests.harness.shard import SIZE, A, FakeShard

pytestmark = pytest.mark.usefixtures("pooled")


def test_weights_of_a_reply_are_unchanged_until_it_is_sent_and_are_then_reused() -> None:
    shard = FakeShard()
    addresses = {slice_.weights.array.ctypes.data for slice_ in shard.slices}
    body = pull_reply(shard.slices, None, uncommitted=False).body
    for sequence in range(3):
        shard.finish(shard.push(A, sequence, 1.0, sequence))
    assert b"".join(body) == bytes(4 * SIZE)
    assert (shard.weights() == -3).all()
    taken = [shard.table.buffers.empty(slice_.size) for slice_ in shard.slices]
    assert not addresses & {array.ctypes.data for array in taken}
    del body
    shard.finish(shard.push(A, 3, 1.0, 3))
    assert {slice_.weights.array.ctypes.data for slice_ in shard.slices} == addresses


def test_optimizer_state_is_copied_only_while_a_view_of_it_exists() -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum", learning_rate=1.0))
    shard.finish(shard.push(A, 0, 1.0, 0))
    (slice_, *_) = shard.slices
    view = slice_.share_state()[0][1:].data
    before = np.array(view)
    shard.finish(shard.push(A, 1, 1.0, 1))
    (own,) = slice_.state
    assert (before == view).all()
    assert (own[1:] != before).all()
    slice_.share_state()
    shard.finish(shard.push(A, 2, 1.0, 2))
    assert slice_.state[0] is own


def test_pool_is_bounded() -> None:
    shard = FakeShard()
    held = []
    for sequence in range(20):
        held += [slice_.weights for slice_ in shard.slices]
        shard.finish(shard.push(A, sequence, 1.0, sequence))
    held.clear()
    assert 0 < len(shard.table.buffers) <= 2 * len(shard.slices)


def test_partially_closed_step_can_be_recomputed() -> None:
    """A worker died after pushing to one slice, so its replacement needs that slice's old weights."""
    shard = FakeShard(steps=2)
    one = np.ones(SIZE, np.float32)

    def pulled(step: int) -> list[tuple[int, float]]:
        found = [slice_.version(step, uncommitted=False) for slice_ in shard.slices]
        return [(version.step, float(version.array[0])) for version in found]

    for step in range(5):
        before = -float(step)
        shard.finish(shard.push_microbatch(step, 0, one))
        some = shard.slices[:1]
        shard.finish(shard.push_microbatch(step, 1, one[: some[0].size], slices=some))
        assert [slice_.step for slice_ in shard.slices] == [step + 1, step, step]
        assert pulled(step) == [(step, before)] * 3
        again = shard.push_microbatch(step, 1, one)
        assert again.duplicates == 1
        shard.finish(again)
        assert pulled(step + 1) == [(step + 1, before - 1)] * 3
    assert all(len(slice_.previous) == 1 for slice_ in shard.slices), "two versions are enough"
