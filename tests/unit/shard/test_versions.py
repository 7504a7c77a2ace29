"""Versions of weights: never changed, pinned while they are sent, then used again."""

from __future__ import annotations

import numpy as np

from paramserver.shard.slice import Slice, Weights
from paramserver.spec.table import Optimizer
from tests.harness.shard import SIZE, A, FakeShard


def pin(slices: list[Slice], step: int | None = None) -> list[Weights]:
    return [slice_.pin(step) for slice_ in slices]


def unpin(slices: list[Slice], pinned: list[Weights]) -> None:
    for slice_, version in zip(slices, pinned, strict=True):
        slice_.unpin(version)


def test_a_version_being_sent_is_not_written_to_and_then_used_again() -> None:
    bench = FakeShard()
    pinned = pin(bench.slices)
    before = [version.array for version in pinned]
    for sequence in range(3):
        bench.finish(bench.push(A, sequence, 1.0, sequence))
    assert all((array == 0).all() for array in before)
    assert (bench.weights() == -3).all()
    unpin(bench.slices, pinned)
    (taken,) = bench.table.pool.acquire([before[0].size])
    assert any(taken is array for array in before)


def test_an_optimizer_state_that_is_lent_does_not_change() -> None:
    bench = FakeShard(optimizer=Optimizer(name="momentum", learning_rate=1.0))
    bench.finish(bench.push(A, 0, 1.0, 0))
    (slice_, *_) = bench.slices
    (lent,) = slice_.pin_state()
    before = lent.copy()
    bench.finish(bench.push(A, 1, 1.0, 1))
    (own,) = slice_.state
    assert (lent == before).all()
    assert (own != before).all()
    slice_.unpin_state((lent,))
    bench.finish(bench.push(A, 2, 1.0, 2))
    assert slice_.state[0] is own, "it is changed in place"


def test_spare_arrays_do_not_add_up() -> None:
    bench = FakeShard()
    pinned = []
    for sequence in range(20):
        pinned.append(pin(bench.slices))
        bench.finish(bench.push(A, sequence, 1.0, sequence))
    for one in pinned:
        unpin(bench.slices, one)
    assert len(bench.table.pool) <= 2 * len(bench.slices)


def test_a_step_that_closed_on_some_slices_only_can_be_computed_again() -> None:
    """A worker died with its microbatch at one slice: its repeat needs that slice as it was."""
    bench = FakeShard(steps=2)
    one = np.ones(SIZE, np.float32)

    def pinned(step: int) -> list[tuple[int, float]]:
        found = pin(bench.slices, step)
        seen = [(version.step, float(version.array[0])) for version in found]
        unpin(bench.slices, found)
        return seen

    for step in range(5):
        before = -float(step)
        bench.finish(bench.push_microbatch(step, 0, one))
        some = bench.slices[:1]
        bench.finish(bench.push_microbatch(step, 1, one[: some[0].size], slices=some))
        assert [slice_.step for slice_ in bench.slices] == [step + 1, step, step]
        assert pinned(step) == [(step, before)] * 3
        again = bench.push_microbatch(step, 1, one)
        assert again.duplicates == 1
        bench.finish(again)
        assert pinned(step + 1) == [(step + 1, before - 1)] * 3
    assert len(bench.table.pool) == 0, "two versions of a slice and no more"
