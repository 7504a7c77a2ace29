"""Sparse tables of the library, over real connections."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import numpy as np
import pytest

from paramserver import Optimizer, SparseOptimizer
from paramserver.client import rows as client_rows
from paramserver.client.connect import Client, open_client
from paramserver.errors import NonFinite, NotReady, OutOfMemory, ShardFull, TableExists, UserError
from paramserver.shard.replication import rows as replication_rows
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.rows import partition, scan, update
from paramserver.shard.rows.partition import RowMemory
from paramserver.shard.rows.store import RowStore
from tests.harness.cluster import SECRET, Cluster, cluster, until
from tests.system.cluster.test_replication import is_fully_replicated, start_shard

SUMS: dict[str, Any] = {
    "optimizer": SparseOptimizer(name="sgd", learning_rate=1.0),
    "init_scale": 0,
}


@asynccontextmanager
async def connected(**options: Any) -> AsyncIterator[tuple[Cluster, Client]]:
    async with (
        cluster(**options) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=30.0
        ) as client,
    ):
        yield running, client


def stored_rows(running: Cluster, name: str) -> int:
    tables = [peer.store.tables[name] for peer in running.peers if name in peer.store.tables]
    return sum(s.rows.counts[0] for table in tables for s in table.slices.values() if s.rows)


async def test_pull_and_push_any_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_rows, "MAX_PULL_BYTES", 4000)
    async with connected(shards=3, replicas=2) as (running, client):
        table = await client.create_sparse_table("t", dim=3, optimizer=SUMS["optimizer"])
        ids = [[0, 2**63], [-1, 2**64 - 1]]
        initial = await table.pull(ids)
        assert initial.shape == (2, 2, 3)
        assert initial.all()
        assert (initial[1, 0] == initial[1, 1]).all()
        assert not (await table.pull(ids, training=False)).any()
        many = await table.pull(np.arange(2000, dtype=np.uint16))
        assert (many[0] == initial[0, 0]).all()
        assert len(np.unique(many, axis=0)) == 2000
        assert stored_rows(running, "t") == 0
        await table.push(ids, np.ones((2, 2, 3)), scale=0.5)
        await table.push([], [])
        assert (await table.pull([])).shape == (0, 3)
        again = await client.open_sparse_table("t")
        assert (await again.pull(ids) == initial - np.array([[[0.5]], [[1]]], np.float32)).all()
        assert stored_rows(running, "t") == 3
        await client.create_sparse_table("t", dim=3, optimizer=SUMS["optimizer"], exist_ok=True)
        with pytest.raises(TableExists):
            await client.create_sparse_table("t", dim=4, exist_ok=True)
        with pytest.raises(UserError, match="open_sparse_table"):
            await client.open_table("t")


async def test_push_follows_ids_that_were_changed_in_place_after_their_pull() -> None:
    async with connected(shards=1, replicas=1) as (_, client):
        table = await client.create_sparse_table("t", dim=1, **SUMS)
        ids = np.arange(50)
        gradients = -np.arange(50.0)[:, np.newaxis]
        await table.pull(ids)
        await table.push(ids, gradients)
        ids += 50
        await table.push(ids, 2 * gradients)
        assert (await table.pull(np.arange(100)) == -np.vstack([gradients, 2 * gradients])).all()


async def test_bad_input_changes_nothing() -> None:
    async with connected(shards=1) as (running, client):
        options: dict[str, Any]
        for options, problem in [
            ({"dim": 0}, "'t': dim"),
            ({"dim": 1, "slices": 0}, "'t': slices"),
            ({"dim": 1, "optimizer": "lion"}, "rowwise_adagrad"),
            ({"dim": 1, "optimizer": Optimizer()}, "SparseOptimizer"),
        ]:
            with pytest.raises(UserError, match=problem):
                await client.create_sparse_table("t", **options)
        table = await client.create_sparse_table("t", dim=2, **SUMS)
        for ids in [1.0, 2.0], ["a", "b"], [True, False], [1, 2**64], [1, None], [[1], [2, 3]]:
            with pytest.raises(UserError, match="64-bit integer ids"):
                await table.push(ids, np.ones((2, 2)))
        with pytest.raises(UserError, match=r"shape \[2, 2\] for ids of shape \[2\], not \[4\]"):
            await table.push([1, 2], np.ones(4))
        for gradients in [[0, 0], [0, np.nan]], [[0, 0], [1e39, 0]]:
            with pytest.raises(NonFinite, match="id 2"):
                await table.push([1, 2], gradients)
        with pytest.raises(NonFinite):
            await table.push([1, 2], np.full((2, 2), 1e30), scale=1e30)
        assert stored_rows(running, "t") == 0


async def test_bsp_step_applies_the_mean_and_earlier_steps_stay_readable() -> None:
    async with connected(shards=2, replicas=2) as (_, client):
        table = await client.create_sparse_table("t", dim=1, microbatches=2, **SUMS)
        for step in range(3):
            await asyncio.gather(
                table.push_microbatch([1, 2], [[-4], [-4]], step=step, microbatch=1, examples=3),
                table.push_microbatch([2, 3], [[-4], [-8]], step=step, microbatch=0),
            )
        for step in 3, 2:
            assert (await table.pull([1, 2, 3], step=step)).T.tolist() == [
                [step, 2 * step, 2 * step]
            ]


@pytest.mark.parametrize("microbatches", [None, 2])
async def test_a_large_update_leaves_the_event_loop_free_to_answer_probes(
    microbatches: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Count the rows that the primary and the backup add, merge or look up in each turn of the loop."""
    chunk = 100
    ids = np.arange(5000)
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(partition, "MAX_TURN_BYTES", chunk * RowStore(1).row_bytes)
    monkeypatch.setattr(replication_rows, "MAX_INLINE_BYTES", 20_000)
    turns = list[int]()
    thread = threading.current_thread()

    def count(owner: object, name: str, rows: Callable[..., int]) -> None:
        function = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            if threading.current_thread() is thread:
                if not turns[-1]:
                    loop.call_soon(turns.append, 0)
                turns[-1] += rows(*arguments)
            return function(*arguments)

        monkeypatch.setattr(owner, name, counted)

    async with connected(shards=2, replicas=2, timeout=30.0) as (running, client):
        table = await client.create_sparse_table(
            "t", dim=1, slices=1, microbatches=microbatches, **SUMS
        )
        turns.append(0)
        count(RowStore, "find", lambda _, keys: len(keys))
        count(update, "add_blocks", lambda left, right: len(left.keys) + len(right.keys))
        count(replication_rows, "merge_blocks", lambda all_: sum(len(b.keys) for b in all_[1:]))
        ones = np.ones((len(ids), 1))
        for step in range(2):
            push = partial(table.push_microbatch, ids, ones, step=step)
            await (
                asyncio.gather(push(microbatch=0), push(microbatch=1))
                if microbatches
                else table.push(ids, ones)
            )
            assert (await table.pull(ids[::chunk]) == -1 - step).all()
        await until(lambda: sum(turns) >= 4 * len(ids))  # two updates on two replicas
        assert max(turns) <= 3 * chunk  # both shards and a pull share this loop
        assert (await table.pull(ids) == -2).all()
        assert stored_rows(running, "t") == len(ids)


async def test_full_shard_refuses_new_rows_and_serves_the_rest() -> None:
    async with connected(shards=2) as (running, client):
        table = await client.create_sparse_table("t", dim=1, **SUMS)
        steps = await client.create_sparse_table("s", dim=1, microbatches=1, **SUMS)
        ids = np.arange(200)
        ones = -np.ones((200, 1))
        await table.push(ids[:100], ones[:100])
        memory = running.peers[0].store.memory
        limit = memory.limit
        memory.limit = memory.used
        with pytest.raises(ShardFull, match=r"shard-0 has no room.*cluster.shard_memory") as full:
            await table.push(ids, ones)
        refused = full.value.detail["ids"]
        assert 0 < len(refused) < 200
        await table.push(ids[:100], ones[:100])
        with pytest.raises(ShardFull):
            await steps.push_microbatch(ids, ones, step=0, microbatch=0)
        memory.limit = limit
        await table.push(refused, ones[: len(refused)])
        assert (await table.pull(ids)).T.tolist() == [[3] * 100 + [1] * 100]
        await steps.push_microbatch(ids, ones, step=0, microbatch=0)
        assert (await steps.pull(ids, step=1) == 1).all()


async def test_rows_that_a_retry_has_applied_are_not_reported_as_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The push is split in two. The second part fails for a moment, so both are sent again."""
    monkeypatch.setattr(client_rows, "MAX_REQUEST_BYTES", 100)
    errors = [NotReady("retry"), ShardFull("no room")]

    def require_room(*_: object) -> None:
        if errors:
            raise errors.pop()

    monkeypatch.setattr(RowMemory, "require_room", require_room)
    async with connected(shards=1) as (_, client):
        table = await client.create_sparse_table("t", dim=1, slices=2, **SUMS)
        await table.push(np.arange(100), -np.ones((100, 1)))
        assert not errors
        assert (await table.pull(np.arange(100)) == 1).all()


@pytest.mark.parametrize("microbatches", [None, 1])
async def test_sums_are_exact_while_all_shards_are_replaced(
    microbatches: int | None, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Snapshots are sent in pieces while the rows change, and some logs are too large for a batch."""
    monkeypatch.setattr(replication_rows, "MAX_INLINE_BYTES", 2000)
    monkeypatch.setattr(scan, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(client_rows, "MAX_REQUEST_BYTES", 2000)
    sightings = np.zeros(3000)
    step = 0
    async with connected(replicas=2) as (running, client):
        shards = [await start_shard(running, f"shard-{at}") for at in range(3)]
        table = await client.create_sparse_table(
            "t", dim=2, slices=4, admit_after=2, microbatches=microbatches, **SUMS
        )

        async def push() -> None:
            nonlocal step
            ids = rng.permutation(3000)[: 1000 if step % 10 == 0 else 50]
            if microbatches:
                await table.push_microbatch(ids, -np.ones((len(ids), 2)), step=step, microbatch=0)
            else:
                await table.push(ids, -np.ones((len(ids), 2)))
            sightings[ids] += 1
            step += 1

        for life in range(3):
            await push()
            await shards.pop(0).aclose()
            shards.append(await start_shard(running, f"shard-{3 + life}"))
            repaired = asyncio.create_task(
                until(partial(is_fully_replicated, running, f"shard-{life}"))
            )
            while not repaired.done():
                await push()
            await repaired
        assert (np.maximum(sightings - 1, 0) == (await table.pull(np.arange(3000))).T).all()
        while shards:
            await shards.pop().aclose()


@pytest.mark.parametrize("in_pieces", [True, False])
async def test_a_replica_is_not_placed_on_a_shard_without_room(
    monkeypatch: pytest.MonkeyPatch, in_pieces: bool
) -> None:
    """Until it is refused, it takes no room from the shard's own new rows."""
    if in_pieces:
        monkeypatch.setattr(replication_rows, "MAX_INLINE_BYTES", 2000)
        monkeypatch.setattr(scan, "CHUNK_BYTES", 1000)
    refusals = []
    room = []
    add = ReplicatedTable._add

    def observed(table: ReplicatedTable, *arguments: Any) -> None:
        try:
            add(table, *arguments)
            room.append(table._memory.used > 1000 and table._memory.has_room(10_000))
        except OutOfMemory as error:
            refusals.append(str(error))
            raise

    monkeypatch.setattr(ReplicatedTable, "_add", observed)
    async with connected(replicas=2) as (running, client), await start_shard(running, "large"):
        table = await client.create_sparse_table("t", dim=1, slices=1, **SUMS)
        await table.push(np.arange(5000), -np.ones((5000, 1)))
        monkeypatch.setattr("paramserver.peer.peer.default_shard_memory", lambda: 10_000)
        async with await start_shard(running, "small"):
            await until(lambda: bool(refusals))
            assert "small has no room for a replica of slice t/0" in refusals[0]
            assert all(room)
            assert bool(room) == in_pieces
            await table.push(np.arange(5000), -np.ones((5000, 1)))
            assert (await table.pull(np.arange(5000)) == 2).all()
            assert not is_fully_replicated(running)
