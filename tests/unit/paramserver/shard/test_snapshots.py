"""Checkpoint snapshots of slices, and initial weights."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import BadMessage, NonFinite, Rejected
from paramserver.shard import snapshots
from paramserver.shard.messages import SliceRef
from paramserver.shard.snapshots import SnapshotWork
from tests.harness.shard import SIZE, A, FakeShard


def test_averaged_table_is_copied_at_the_start_of_the_step() -> None:
    shard = FakeShard(steps=2, combine="mean")
    work = SnapshotWork(shard.table, shard.slices, 1)
    assert not work.has_job
    for step in (0, 1):
        for microbatch in (1, 0):
            shard.finish(
                shard.push_microbatch(step, microbatch, np.full(SIZE, step + 2, np.float32), 50)
            )
    assert all(copy.done and (copy.arrays[0] == 2).all() for copy in work.snapshots)
    assert [copy.n for copy in work.snapshots] == [1, 1, 1]
    assert (shard.weights() == 3).all()
    with pytest.raises(Rejected, match="is at step 2, past 1"):
        SnapshotWork(shard.table, shard.slices, 1)


def test_cancelled_snapshot_is_not_taken() -> None:
    shard = FakeShard(steps=1)
    work = SnapshotWork(shard.table, shard.slices, 1)
    made = work.snapshots
    work.cancel()
    shard.finish(shard.push_microbatch(0, 0, np.ones(SIZE, np.float32)))
    assert not any(copy.done for copy in made)


def test_asp_table_is_copied_immediately() -> None:
    shard = FakeShard(optimizer=Optimizer(name="momentum"))
    shard.finish(shard.push(A, 0, 1.0))
    work = SnapshotWork(shard.table, shard.slices, None)
    shard.run(work)
    assert [(copy.n, copy.step, len(copy.arrays)) for copy in work.snapshots] == [(1, 0, 2)] * 3
    with pytest.raises(Rejected, match=r"not BSP"):
        SnapshotWork(shard.table, shard.slices, 3)


def test_initial_weights_are_set_once_and_must_be_finite() -> None:
    shard = FakeShard()
    assert snapshots.initialize(shard.table, shard.slices, np.ones(SIZE, np.float32)) == 0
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
        snapshots.initialize(other, fresh, bad)
    assert fresh[0].current is None, "the finite slice is not initialized either"


def test_restored_table_continues_bit_identically() -> None:
    optimizer = Optimizer(name="adam", learning_rate=[[0, 0.1], [2, 0.01]])
    shard, other = FakeShard(optimizer=optimizer), FakeShard(optimizer=optimizer)
    shard.finish(shard.push(A, 0, 1.0), shard.push(A, 1, 2.0))
    work = SnapshotWork(shard.table, shard.slices, None)
    shard.run(work)
    values = np.stack(
        [np.concatenate([copy.arrays[i] for copy in work.snapshots]) for i in range(3)]
    )
    other.load_table(shard.table.spec, attempt=2)
    with pytest.raises(BadMessage, match="different steps"):
        snapshots.restore(other.table, other.slices, values, [(2, 0), (2, 0), (2, 1)])
    assert snapshots.restore(other.table, other.slices, values, [(2, 0)] * 3) == 3
    for one in (shard, other):
        one.finish(one.push(A, 2, 3.0))
    np.testing.assert_array_equal(shard.weights(), other.weights())
