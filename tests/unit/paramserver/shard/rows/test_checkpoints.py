"""Snapshots that overlap, and the records that a slice is restored with."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver import SparseOptimizer
from paramserver.config.spec.rows import RowBlock, RowsSpec
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage, NonFinite
from paramserver.shard.loading import load_rows
from paramserver.shard.rows.optimizers import optimize, warm_records
from paramserver.shard.rows.partition import RowSnapshot
from paramserver.shard.table import ShardTable
from tests.unit.paramserver.shard.rows.test_partition import partition_of, pinned, read, update


async def test_snapshots_keep_their_versions_whichever_is_released(
    rng: np.random.Generator,
) -> None:
    partition = partition_of(expire_after=9)
    snapshots = dict[RowSnapshot, dict[int, float]]()
    for _ in range(150):
        update(partition, rng.integers(200, size=rng.integers(30)))
        partition.trim(0, 0)
        if rng.random() < 0.4:
            snapshots[partition.pin()] = read(partition, range(200))
        if len(snapshots) > 5:
            snapshot = [*snapshots][rng.integers(len(snapshots))]
            assert await pinned(snapshot) == snapshots.pop(snapshot)
            snapshot.release()


def test_many_snapshots_keep_each_change_once() -> None:
    partition = partition_of()
    for step in range(100):
        partition.pin()
        update(partition, range(10 * step, 10 * step + 10))
    assert (
        sum(len(block.keys) for snapshot in partition.snapshots for block in snapshot._undo[0])
        == 1000
    )


def test_a_slice_is_restored_only_with_its_own_finite_rows() -> None:
    rows = RowsSpec(dim=1, optimizer=SparseOptimizer(name="sgd"))
    table = ShardTable("t", TableSpec(size=0, rows={"a": rows}, row_slices=2), 0)
    table.add_slice(0, 1)
    slice_ = table.slices[0]
    ones = np.ones((2, 1), np.float32)
    assert slice_.rows is not None
    keys = np.array([1, 2], np.uint64)
    others = np.array([1, 1 << 63], np.uint64)
    with pytest.raises(BadMessage, match="another slice"):
        load_rows(table, 0, slice_.rows, 0, RowBlock(others, ones))
    with pytest.raises(NonFinite):
        load_rows(table, 0, slice_.rows, 0, RowBlock(keys, ones * np.inf))
    load_rows(table, 0, slice_.rows, 0, RowBlock(keys, ones))
    assert len(slice_.rows.stores[0]) == 2


def test_ftrl_keeps_the_weights_of_a_warm_start() -> None:
    optimizer = SparseOptimizer(name="ftrl", l1=0.5, l2=2.0, initial_accumulator=0.1)
    spec = RowsSpec(dim=3, optimizer=optimizer)
    weights = np.array([[1.5, 0, -0.01]], np.float32)
    records = warm_records(spec, RowBlock(np.ones(1, np.uint64), weights))
    optimize(spec, records, np.zeros((1, 3), np.float32), 0.1, 1)
    np.testing.assert_allclose(records[:, :3], weights, rtol=1e-5)
