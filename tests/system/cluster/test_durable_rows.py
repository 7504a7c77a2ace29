"""Sparse tables on a cluster with storage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver import Client
from paramserver.base.identity import new_identity
from paramserver.checkpoint.slices import files
from paramserver.client.sparse import SparseTableClient
from paramserver.cluster.map_view import RemoteMap
from paramserver.errors import BadCheckpoint, ShardFull
from paramserver.shard.rows import scan
from tests.harness.cluster import until
from tests.harness.row_runs import RowCluster, row_cluster

IDS = np.arange(600) << 40


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "FILE_BYTES", 1500)
    monkeypatch.setattr(scan, "CHUNK_BYTES", 1000)


@contextlib.asynccontextmanager
async def durable(
    storage: Path, shards: int, **settings: Any
) -> AsyncIterator[tuple[RowCluster, Client]]:
    settings |= {"storage": str(storage), "restore_delay": 0.01, "replicas": min(shards, 2)}
    async with row_cluster(shards, 0, **settings) as cluster:
        host = cluster.host
        maps = RemoteMap(host.pool, [host.address])
        try:
            yield cluster, Client("local", host.pool, maps, new_identity("client"), 30.0)
        finally:
            await maps.close()


async def create(client: Client, name: str, **settings: Any) -> SparseTableClient:
    return await client.create_sparse_table(
        name, dim=3, optimizer="adam", admit_after=2, expire_after=5, slices=4, **settings
    )


async def push(table: SparseTableClient, first: int, stop: int, *, steps: bool = False) -> None:
    for number in range(first, stop):
        rng = np.random.default_rng(number)
        ids = rng.choice(IDS, 200)
        gradients = rng.normal(size=(200, 3))
        if steps:
            await table.push_microbatch(ids, gradients, step=number, microbatch=0)
        else:
            await table.push(ids, gradients)


@pytest.mark.parametrize("steps", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_a_sparse_table_continues_exactly_on_another_number_of_shards(
    tmp_path: Path, steps: bool
) -> None:
    async with durable(tmp_path, 3) as (cluster, client):
        table = await create(client, "t", microbatches=1 if steps else None)
        await push(table, 0, 12, steps=steps)
        await table.checkpoint()
        versions = {12: await table.pull(IDS)}
        for number in range(12, 16):
            await push(table, number, number + 1, steps=steps)
            versions[number + 1] = expected = await table.pull(IDS)
        await until(lambda: not any(s.rows and s.rows.snapshots for s in cluster.slices()))
    assert 50 < np.count_nonzero(versions[12][:, 0]) < 550
    async with durable(tmp_path, 2) as (cluster, client):
        table = await client.open_sparse_table("t")
        # A periodic checkpoint may have followed the requested one.
        restored = await table.pull(IDS)
        (done,) = (number for number, rows in versions.items() if np.array_equal(rows, restored))
        await push(table, done, 16, steps=steps)
        assert np.array_equal(await table.pull(IDS), expected)
        drains = filter(None, (shard._drain for shard in cluster.shards))
        await asyncio.gather(*(drain.save_tables() for drain in drains))  # as in a shutdown
    async with durable(tmp_path, 1) as (_, client):
        assert np.array_equal(await (await client.open_sparse_table("t")).pull(IDS), expected)


async def test_a_checkpoint_during_pushes_has_whole_pushes(tmp_path: Path) -> None:
    pushes = 0
    ones = np.ones((len(IDS), 1))

    async def keep_pushing() -> None:
        nonlocal pushes
        while not saving.done():
            await table.push(IDS, -ones, learning_rate=1.0)
            pushes += 1

    async with durable(tmp_path, 2) as (_, client):
        table = await client.create_sparse_table(
            "t", dim=1, optimizer="sgd", init_scale=0, slices=4
        )
        await table.push(IDS, -ones, learning_rate=1.0)
        saving = asyncio.ensure_future(table.checkpoint())
        await asyncio.gather(saving, keep_pushing())
    async with durable(tmp_path, 1) as (_, client):
        (count,) = np.unique(await (await client.open_sparse_table("t")).pull(IDS))
    assert 1 <= count <= 1 + pushes


@pytest.mark.long
async def test_rows_that_are_damaged_or_do_not_fit_are_not_restored(tmp_path: Path) -> None:
    async with durable(tmp_path, 1) as (_, client):
        table = await create(client, "t")
        await push(table, 0, 12)
        await table.checkpoint()
    async with durable(tmp_path, 1, shard_memory=10_000) as (_, client):
        with pytest.raises(ShardFull, match=r"cluster\.shard_memory"):
            await client.open_sparse_table("t")
    for part in await asyncio.to_thread(lambda: [*tmp_path.rglob("0002-0001.safetensors")]):
        part.write_bytes(part.read_bytes()[:-1] + b"?")
    async with durable(tmp_path, 1) as (_, client):
        with pytest.raises(BadCheckpoint, match=r"0002-0001\.safetensors is damaged"):
            await client.open_sparse_table("t")


async def test_a_restore_is_refused_if_the_backups_would_not_fit(tmp_path: Path) -> None:
    async with durable(tmp_path, 1) as (cluster, client):
        table = await client.create_sparse_table("t", dim=1, slices=2)
        await table.push(IDS, np.ones((len(IDS), 1)))
        await table.checkpoint()
        limit = int(0.7 * cluster.shards[0].store.memory.used)
    async with durable(tmp_path, 2, shard_memory=limit) as (_, client):
        with pytest.raises(ShardFull, match="its primaries and backups"):
            await client.open_sparse_table("t")
