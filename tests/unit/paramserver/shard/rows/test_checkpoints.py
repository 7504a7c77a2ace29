"""Snapshots that overlap, their expiry, and the records that a slice is restored with."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver import SparseOptimizer
from paramserver.config.spec.rows import RowBlock, RowsSpec
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage, NonFinite, NotReady
from paramserver.rpc.requests import await_response
from paramserver.shard.rows.messages import CountRows, KeepPinned, PinnedStore, ReadRows
from paramserver.shard.rows.optimizers import optimize, warm_records
from paramserver.shard.rows.partition import RowSnapshot
from paramserver.shard.rows.snapshots import RowSnapshotService
from paramserver.shard.snapshots import load_rows, require_rows
from paramserver.shard.table import ShardTable
from tests.harness.virtual_time import VirtualLoop, elapse
from tests.unit.paramserver.shard.rows.test_partition import partition_of, pinned, read, update


async def test_snapshots_keep_their_versions_whichever_is_released(
    rng: np.random.Generator,
) -> None:
    partition, snapshots = partition_of(expire_after=9), dict[RowSnapshot, dict[int, float]]()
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


async def ask(service: RowSnapshotService, message: object) -> Any:
    request: Any = SimpleNamespace(message=message)
    return (await await_response(service.handlers[type(message)](request))).message


def test_rows_stay_pinned_while_they_are_kept_and_their_table_exists() -> None:
    async def scenario() -> None:
        partition, service = partition_of(), RowSnapshotService(30.0)
        update(partition, range(7))
        for name in ("silent", "alive", "released", "dropped"):
            service.hold(name, ("t", int(name == "dropped")), {0: partition.pin()})
        update(partition, range(20))
        service.retain({("t", 0)})
        await ask(service, KeepPinned("released", release=True))
        assert len(partition.snapshots) == 2
        for _ in range(4):
            await elapse(20.0)
            await ask(service, KeepPinned("alive"))
        assert (await ask(service, CountRows(PinnedStore("alive", 0, 1, 0), 0))).rows == 7
        for store in PinnedStore("silent", 0, 1, 0), PinnedStore("alive", 0, 2, 0):
            with pytest.raises(NotReady, match="has expired"):
                await ask(service, ReadRows(store, 0, 1, 1))
        for store_index, rows, columns in (1, 1, 1), (0, 8, 1), (0, 1, 2), (0, 1 << 40, 1):
            with pytest.raises(BadMessage):
                await ask(
                    service, ReadRows(PinnedStore("alive", 0, 1, store_index), 0, rows, columns)
                )
        await elapse(31.0)
        assert not partition.snapshots

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(scenario())


def test_a_slice_is_restored_only_with_all_its_own_finite_rows() -> None:
    rows = RowsSpec(dim=1, optimizer=SparseOptimizer(name="sgd"))
    table = ShardTable("t", TableSpec(size=0, rows={"a": rows}, row_slices=2), 0)
    table.add_slice(0, 1)
    slice_, ones = table.slices[0], np.ones((2, 1), np.float32)
    assert slice_.rows is not None
    keys, others = np.array([1, 2], np.uint64), np.array([1, 1 << 63], np.uint64)
    with pytest.raises(BadMessage, match="another slice"):
        load_rows(table, 0, slice_.rows, 0, RowBlock(others, ones))
    with pytest.raises(NonFinite):
        load_rows(table, 0, slice_.rows, 0, RowBlock(keys, ones * np.inf))
    load_rows(table, 0, slice_.rows, 0, RowBlock(keys, ones))
    require_rows([slice_], [2])
    with pytest.raises(NotReady, match="2 of 3 rows"):
        require_rows([slice_], [3])


def test_ftrl_keeps_the_weights_of_a_warm_start() -> None:
    optimizer = SparseOptimizer(name="ftrl", l1=0.5, l2=2.0, initial_accumulator=0.1)
    spec, weights = RowsSpec(dim=3, optimizer=optimizer), np.array([[1.5, 0, -0.01]], np.float32)
    records = warm_records(spec, RowBlock(np.ones(1, np.uint64), weights))
    optimize(spec, records, np.zeros((1, 3), np.float32), 0.1, 1)
    np.testing.assert_allclose(records[:, :3], weights, rtol=1e-5)
