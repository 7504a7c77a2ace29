"""Weight versions are immutable, pinned while being sent, and then recycled."""

from __future__ import annotations

import numpy as np

from paramserver.config.spec.table import Optimizer
from paramserver.shard.slice import Slice, Weights
from tests.harness.shard import SIZE, A, FakeShard


def pin(slices: list[Slice], step: int | None = None) -> list[Weights]:
    return [slice_.pin(step) for slice_ in slices]


def unpin(slices: list[Slice], pinned: list[Weights]) -> None:
    for slice_, version in zip(slices, pinned, strict=True):
        slice_.unpin(version)


def test_pinned_version_is_unchanged_and_recycled_after_unpinning() -> None:
    shard = FakeShard()
    pinned = pin(shard.slices)
    before = [version.array for version in pinned]
    for sequence in range(3):
        shard.finish(shard.push(A, sequence, 1.0, sequence))
    assert all((array == 0).all() for array in before)
    assert (shard.weights() == -3).all()
    unpin(shard.slices, pinned)
    (taken,) = shard.table.buffers.acquire([before[0].size])
    assert any(taken is array for array in before)


def test_pinned_optimizer_state_does_not_change() -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum", learning_rate=1.0))
    shard.finish(shard.push(A, 0, 1.0, 0))
    (slice_, *_) = shard.slices
    (pinned,) = slice_.pin_state()
    before = pinned.copy()
    shard.finish(shard.push(A, 1, 1.0, 1))
    (own,) = slice_.state
    assert (pinned == before).all()
    assert (own != before).all()
    slice_.unpin_state((pinned,))
    shard.finish(shard.push(A, 2, 1.0, 2))
    assert slice_.state[0] is own, "unpinned state is updated in place"


def test_buffer_pool_is_bounded() -> None:
    shard = FakeShard()
    pinned = []
    for sequence in range(20):
        pinned.append(pin(shard.slices))
        shard.finish(shard.push(A, sequence, 1.0, sequence))
    for one in pinned:
        unpin(shard.slices, one)
    assert len(shard.table.buffers) <= 2 * len(shard.slices)


def test_partially_closed_step_can_be_recomputed() -> None:
    """A worker died after pushing to one slice, so its replacement needs that slice's old weights."""
    shard = FakeShard(steps=2)
    one = np.ones(SIZE, np.float32)

    def pinned(step: int) -> list[tuple[int, float]]:
        found = pin(shard.slices, step)
        seen = [(version.step, float(version.array[0])) for version in found]
        unpin(shard.slices, found)
        return seen

    for step in range(5):
        before = -float(step)
        shard.finish(shard.push_microbatch(step, 0, one))
        some = shard.slices[:1]
        shard.finish(shard.push_microbatch(step, 1, one[: some[0].size], slices=some))
        assert [slice_.step for slice_ in shard.slices] == [step + 1, step, step]
        assert pinned(step) == [(step, before)] * 3
        again = shard.push_microbatch(step, 1, one)
        assert again.duplicates == 1
        shard.finish(again)
        assert pinned(step + 1) == [(step + 1, before - 1)] * 3
    assert all(len(slice_._previous) == 1 for slice_ in shard.slices), "two versions are enough"
