"""Slices that are pinned for a checkpoint, and slices that are loaded."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import BadCheckpoint, BadMessage, NonFinite
from paramserver.shard import loading
from paramserver.shard.messages import SliceRef
from paramserver.shard.pinning import SliceSnapshot, load_snapshot
from tests.harness.shard import SIZE, A, FakeShard


def test_a_table_is_pinned_at_the_start_of_the_step() -> None:
    shard = FakeShard(steps=2)
    shard.run(work := shard.pin(1))
    assert work.behind == shard.slices
    for step in range(5):
        for microbatch in (1, 0):
            shard.finish(
                shard.push_microbatch(step, microbatch, np.full(SIZE, -50, np.float32), 50)
            )
    values, versions = shard.copy_pinned(work)
    assert (values == 1).all()
    assert versions == [(1, 1)] * 3
    assert (shard.weights() == 5).all()
    shard.run(late := shard.pin(1))
    assert late.versions == [(5, 5)] * 3, "the driver must see that the step was missed"


def test_released_work_pins_nothing() -> None:
    shard = FakeShard(steps=1)
    shard.run(waiting := shard.pin(1))
    waiting.release()
    (queued := shard.pin()).release()
    shard.run(queued)
    shard.finish(shard.push_microbatch(0, 0, np.ones(SIZE, np.float32)))
    assert waiting.behind == queued.behind == shard.slices


def test_asp_table_is_pinned_at_once_for_a_checkpoint_and_an_export() -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum"))
    works = []
    expected = []
    for sequence in range(2):
        shard.finish(shard.push(A, sequence, 1.0))
        expected.append(shard.snapshot()[0])
        works.append(shard.pin())
        shard.run(works[-1])
    for number, work in enumerate(works):
        shard.finish(shard.push(A, 2 + number, 1.0))
        values, versions = shard.copy_pinned(work)
        assert (values.shape, versions) == ((2, SIZE), [(number + 1, 0)] * 3)
        np.testing.assert_array_equal(values, expected[number])


@pytest.mark.parametrize(
    ("updates", "sizes"), [(1, [0]), (1, [0, 0]), (0, [0, 0]), (0, []), (1, [0, 0, 1]), (0, [-1])]
)
def test_mismatched_optimizer_state_is_rejected(updates: int, sizes: list[int]) -> None:
    shard = FakeShard(optimizer=Optimizer(name="adam"))
    shard.load_table(shard.table.spec, attempt=2)
    slice_ = shard.slices[0]
    names = ("weights", "state.0", "state.1")
    tensors = {names[i]: np.zeros(slice_.size + more, np.float32) for i, more in enumerate(sizes)}
    with pytest.raises(BadCheckpoint, match="do not match its table"):
        load_snapshot(shard.table, slice_, SliceSnapshot(updates, 0, tensors))
    assert slice_.current is None


def test_initial_weights_are_set_once_and_must_be_finite() -> None:
    shard = FakeShard()
    assert loading.initialize(shard.table, shard.slices, np.ones(SIZE, np.float32)) == 0
    other = shard.store.assign(
        "other",
        TableSpec(size=2000, min_slice_bytes=MIN_SLICE_BYTES),
        1,
        [SliceRef(0, 1), SliceRef(1, 1)],
    )
    fresh = shard.store.find(other, [SliceRef(0, 1), SliceRef(1, 1)])
    assert fresh[0].current is None
    bad = np.ones(2000, np.float32)
    bad[-1] = np.nan
    with pytest.raises(NonFinite):
        loading.initialize(other, fresh, bad)
    assert fresh[0].current is None, "the finite slice is not initialized either"


def test_restored_table_continues_bit_identically() -> None:
    optimizer = Optimizer(name="adam", learning_rate=[[0, 0.1], [2, 0.01]])
    shard = FakeShard(optimizer=optimizer)
    other = FakeShard(optimizer=optimizer)
    shard.finish(shard.push(A, 0, 1.0), shard.push(A, 1, 2.0))
    values, _ = shard.snapshot()
    other.load_table(shard.table.spec, attempt=2)
    with pytest.raises(BadMessage, match="different steps"):
        loading.restore(other.table, other.slices, values, [(2, 0), (2, 0), (2, 1)])
    assert loading.restore(other.table, other.slices, values, [(2, 0)] * 3) == 3
    for one in (shard, other):
        one.finish(one.push(A, 2, 3.0))
    np.testing.assert_array_equal(shard.weights(), other.weights())


@pytest.mark.parametrize(
    "skips",
    [[[1023, 1]], [[1024, 4]], [[1024, -1]], [[1025, 1], [-1, 0]], [1024, 1], [[1024.0, 1]]],
)
def test_mismatched_step_counts_are_rejected(skips: list[object]) -> None:
    shard = FakeShard(optimizer=Optimizer(name="adam"))
    shard.load_table(shard.table.spec, attempt=2)
    slice_ = shard.slices[0]
    tensors = dict.fromkeys(("weights", "state.0", "state.1"), np.zeros(slice_.size, np.float32))
    with pytest.raises(BadCheckpoint, match="step counts"):
        load_snapshot(
            shard.table, slice_, SliceSnapshot(3, 0, tensors | {"skips": np.array(skips)})
        )
    fitting = tensors | {"skips": np.array([[1024, 3]])}
    load_snapshot(shard.table, slice_, SliceSnapshot(3, 0, fitting))
    assert slice_.skips == ((1024, 3),)
