"""Sets, deletes, scans, exports and imports the rows of a sparse table, over real connections."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from paramserver.client import parquet
from paramserver.client.sparse import SparseTableClient
from paramserver.config import RowBlock, SparseOptimizer, ids_of, keys_of
from paramserver.errors import BadMessage, NonFinite, ShardFull, UserError
from paramserver.shard import messages
from tests.system.cluster.test_durable_rows import durable
from tests.system.cluster.test_sparse_tables import SUMS, connected


async def scanned(table: SparseTableClient) -> dict[int, list[float]]:
    rows: dict[int, list[float]] = {}
    async for ids, weights in table.scan(batch_size=20):
        assert 0 < len(ids) <= 20
        assert rows.keys().isdisjoint(ids.tolist())
        rows.update(zip(ids.tolist(), weights.tolist(), strict=True))
    return rows


async def test_any_ids_and_weights_survive_parquet_bit_for_bit(
    tmp_path: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "MAX_LISTED_ROWS", 50)
    monkeypatch.setattr(parquet, "BATCH_BYTES", 4000)
    ids = rng.integers(-(2**63), 2**63, 600)
    ids[:4] = 0, -1, -(2**63), 2**63 - 1
    ids[4:8] = ids_of(np.array([0, 2**63 - 1, 2**63, 2**64 - 1], np.uint64))  # the slices' ends
    weights = rng.normal(size=(600, 3)).astype(np.float32)
    weights[0] = -0.0, 1e-45, np.finfo(np.float32).max
    weights[1] = 0
    async with connected(shards=2, replicas=2) as (_, client):
        table = await client.create_sparse_table("t", dim=3, slices=2)
        copy = await client.create_sparse_table("c", dim=3, slices=3, admit_after=2, expire_after=3)
        await table.set(ids, weights)
        monkeypatch.setenv("HOME", str(tmp_path))
        assert await table.export_parquet("~/t") == 600
        assert await copy.import_parquet(tmp_path / "t") == 600
        assert (await copy.pull(ids)).tobytes() == weights.tobytes()
        assert len(await scanned(copy)) == 600
        brief = await client.create_sparse_table("b", dim=3, slices=1, expire_after=2)
        with pytest.raises(UserError, match=r"3 updates.*expire_after"):
            await brief.import_parquet(tmp_path / "t")
        async for batch, _weights in table.scan():
            await table.delete(batch)
        assert not await scanned(table)


async def test_the_last_duplicate_counts_and_bad_input_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet, "BATCH_BYTES", 36)
    file = tmp_path / "t"
    good = [[1.0], [2.0], [3.0], [4.0]]
    pq.write_table(pa.table({"user": [1, 2, 1, 2], "v": good, "w": [[9.0]] * 3 + [None]}), file)
    async with connected(shards=1) as (_, client):
        table = await client.create_sparse_table("t", dim=1, slices=2, optimizer="ftrl")
        assert await table.import_parquet(file, id_column="user", weights_column="v") == 4
        with pytest.raises(UserError, match=r"'user'.*pass id_column"):
            await table.import_parquet(file)
        with pytest.raises(UserError, match="row 3"):
            await table.import_parquet(file, id_column="user", weights_column="w")
        with pytest.raises(NonFinite, match="id 2"):
            await table.set([1, 2], [[0], [np.nan]])
        with pytest.raises(NonFinite, match="ftrl"):
            await table.set([1], [[3e38]])
        infinite = np.full((1, 1), np.inf, np.float32)
        with pytest.raises(NonFinite):  # the shard does not rely on the client
            await table._push(RowBlock(keys_of(np.array([1])), infinite), sets_rows=True)
        with pytest.raises(UserError, match="weights of shape"):
            await table.set([1, 2], [0, 0])
        with pytest.raises(UserError, match="batch_size"):
            await anext(table.scan(batch_size=-1))
        with pytest.raises(UserError, match="not a URL"):
            await table.import_parquet("s3://bucket/t")
        with pytest.raises(UserError, match="in a list or an array, not set"):
            await table.delete({1})
        await table.set([], [])
        await table.delete([])
        assert await scanned(table) == {1: [3.0], 2: [4.0]}
        await table.push([1], [[0.0]])  # FTRL derives the weight from its state
        assert await table.pull([1]) == pytest.approx(3.0)
        dense = await client.create_table("d", np.zeros(1))
        with pytest.raises(BadMessage, match="dense"):
            await dense.push_checked(np.ones(1, np.float32), sets_rows=True)


async def test_ftrl_keeps_weights_that_are_set_after_its_rate_has_decayed() -> None:
    optimizer = SparseOptimizer(name="ftrl", learning_rate=[[0, 1.0], [1, 0.01]])
    async with connected(shards=1) as (_, client):
        table = await client.create_sparse_table("t", dim=1, slices=1, optimizer=optimizer)
        await table.set([1], [[3.0]])
        await table.push([1], [[0.0]])
        assert await table.pull([1]) == pytest.approx(3.0)


async def test_a_bsp_table_is_scanned_but_not_edited() -> None:
    async with connected(shards=1) as (_, client):
        table = await client.create_sparse_table("t", dim=1, slices=2, microbatches=1, **SUMS)
        await table.push_microbatch([1], [[-2]], step=0, microbatch=0)
        for edit in table.set([1], [[0]]), table.delete([1]), table.import_parquet("missing"):
            with pytest.raises(UserError, match="BSP"):
                await edit
        assert await scanned(table) == {1: [2.0]}


async def test_deleting_rows_makes_room_on_a_full_shard() -> None:
    async with connected(shards=1) as (running, client):
        table = await client.create_sparse_table("t", dim=1, slices=2)
        await table.set([1, 2], [[1], [2]])
        memory = running.peers[0].store.memory
        memory.limit = memory.used
        with pytest.raises(ShardFull) as full:
            await table.set([3], [[3]])
        assert full.value.detail["ids"].tolist() == [3]
        await table.set([2], [[5]])
        await table.delete([1, 9])
        await table.set([3], [[3]])
        assert await scanned(table) == {2: [5.0], 3: [3.0]}


async def test_a_deleted_row_leaves_the_storage_with_the_second_checkpoint(tmp_path: Path) -> None:
    private = np.array([[1.234, 5.678]], np.float32)

    def is_stored() -> bool:
        files = [file for file in tmp_path.rglob("*") if file.is_file()]
        return any(private.tobytes() in file.read_bytes() for file in files)

    async with durable(tmp_path, 1) as (_, client):
        table = await client.create_sparse_table("t", dim=2, slices=2)
        await table.set([1, 2], [private[0], [3, 4]])
        await table.checkpoint()
        assert is_stored()
        for _round in range(2):
            await table.delete([1])
            await table.checkpoint()
        assert not is_stored()
    async with durable(tmp_path, 1) as (_, client):
        assert await scanned(await client.open_sparse_table("t")) == {2: [3.0, 4.0]}
