"""Copies of slices for checkpoints, and first weights."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.errors import BadMessage, NonFinite, Rejected
from paramserver.shard import snapshots
from paramserver.shard.snapshots import SnapshotWork
from paramserver.spec.table import Optimizer, TableSpec
from paramserver.wire.messages.shard import SliceRef
from tests.harness.shard import SIZE, A, FakeShard


def test_a_mean_is_captured_as_its_step_begins() -> None:
    bench = FakeShard(steps=2, combine="mean")
    work = SnapshotWork(bench.table, bench.slices, 1)
    assert not work.due
    for step in (0, 1):
        for microbatch in (1, 0):
            bench.finish(
                bench.push_microbatch(step, microbatch, np.full(SIZE, step + 2, np.float32), 50)
            )
    assert all(copy.done and (copy.arrays[0] == 2).all() for copy in work.snapshots)
    assert [copy.n for copy in work.snapshots] == [1, 1, 1]
    assert (bench.weights() == 3).all()
    with pytest.raises(Rejected, match="is at step 2, beyond 1"):
        SnapshotWork(bench.table, bench.slices, 1)


def test_a_copy_that_nobody_waits_for_is_not_made() -> None:
    bench = FakeShard(steps=1)
    work = SnapshotWork(bench.table, bench.slices, 1)
    made = work.snapshots
    work.cancel()
    bench.finish(bench.push_microbatch(0, 0, np.ones(SIZE, np.float32)))
    assert not any(copy.done for copy in made)


def test_a_table_without_steps_is_copied_as_it_is() -> None:
    bench = FakeShard(optimizer=Optimizer(name="momentum"))
    bench.finish(bench.push(A, 0, 1.0))
    work = SnapshotWork(bench.table, bench.slices, None)
    bench.run(work)
    assert [(copy.n, copy.step, len(copy.arrays)) for copy in work.snapshots] == [(1, 0, 2)] * 3
    with pytest.raises(Rejected, match=r"has no steps \(asp\): ask for it without one"):
        SnapshotWork(bench.table, bench.slices, 3)


def test_first_weights_are_set_once_and_must_be_finite() -> None:
    bench = FakeShard()
    assert snapshots.initialize(bench.table, bench.slices, np.ones(SIZE, np.float32)) == 0
    other = bench.store.assign("other", TableSpec(size=2000), 1, [SliceRef(0, 1), SliceRef(1, 1)])
    fresh = bench.store.find(other, [SliceRef(0, 1), SliceRef(1, 1)])
    assert fresh[0].current is None
    bad = np.ones(2000, np.float32)
    bad[-1] = np.nan
    with pytest.raises(NonFinite):
        snapshots.initialize(other, fresh, bad)
    assert fresh[0].current is None, "the slice whose weights were finite has not taken them"


def test_a_restored_table_goes_on_as_the_one_copied() -> None:
    optimizer = Optimizer(name="adam", learning_rate=[[0, 0.1], [2, 0.01]])
    bench, other = FakeShard(optimizer=optimizer), FakeShard(optimizer=optimizer)
    bench.finish(bench.push(A, 0, 1.0), bench.push(A, 1, 2.0))
    work = SnapshotWork(bench.table, bench.slices, None)
    bench.run(work)
    values = np.stack(
        [np.concatenate([copy.arrays[i] for copy in work.snapshots]) for i in range(3)]
    )
    other.load_table(bench.table.spec, attempt=2)
    with pytest.raises(BadMessage, match="several steps"):
        snapshots.restore(other.table, other.slices, values, [(2, 0), (2, 0), (2, 1)])
    assert snapshots.restore(other.table, other.slices, values, [(2, 0)] * 3) == 3
    for one in (bench, other):
        one.finish(one.push(A, 2, 3.0))
    np.testing.assert_array_equal(bench.weights(), other.weights())
