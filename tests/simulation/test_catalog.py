"""Creating tables in simulated clusters, and what the cluster keeps of them."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest

from paramserver.cluster.messages import StoreLayout
from paramserver.config import Optimizer, SparseOptimizer
from paramserver.errors import TableExists
from tests.harness.simulation.durability import DurableCluster
from tests.harness.versions import bits_of, every_dtype
from tests.system.simulation.test_durability import play, restart_after_shutdown


def model(tensors: int, prefix: str = "layers") -> dict[str, np.ndarray]:
    return {f"{prefix}.{i}.weight": np.full(2, i, np.float32) for i in range(tensors)}


async def pulled(world: DurableCluster, name: str) -> dict[str, object]:
    """Return what a client that knows nothing of the table gets."""
    return bits_of(await (await world.client.open_table(name)).pull())


def test_names_outlive_the_shards_that_first_had_them_and_then_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("paramserver.checkpoint.tables.restorer.TABLES_PER_MAP", 4)
    monkeypatch.setattr("paramserver.checkpoint.service.MAX_SAVING", 4)
    values = {f"t{i}": model(20, f"model{i}") for i in range(9)} | {"versioned": every_dtype(1)}

    async def check(world: DurableCluster) -> None:
        for name, value in values.items():
            assert await pulled(world, name) == bits_of(value)
        elements = sum(array.size for array in values["versioned"].values())
        assert (await world.client.tables())["versioned"] == elements

    async def script(world: DurableCluster) -> None:
        await asyncio.sleep(1)
        for name, value in values.items():
            await world.client.create_table(name, value, versioned=name == "versioned")
        first = [*world.up]
        for member in first:
            world.start_shards(1)
            await asyncio.sleep(1)
            world.kill([member])
            await asyncio.sleep(5)
        cluster_map = await world.client.cluster_map()
        assert not any(e.spec.shapes or e.storage.segment for e in cluster_map.tables.values())
        await check(world)
        values["versioned"] = every_dtype(2)
        table = await world.client.open_table("versioned")
        await table.publish(values["versioned"])
        await restart_after_shutdown(world)
        await check(world)
        for name in values:
            await world.client.drop_table(name)
        await asyncio.sleep(1)
        assert [len(member.peer.store.layouts) for member in world.up] == [0, 0]

    play(script, replicas=2)


def test_a_table_has_ten_thousand_tensors() -> None:
    async def script(world: DurableCluster) -> None:
        await world.client.create_table("t", model(10_000))
        assert await pulled(world, "t") == bits_of(model(10_000))

    play(script)


def test_exist_ok_compares_names_that_are_not_in_the_map() -> None:
    async def script(world: DurableCluster) -> None:
        await world.client.create_table("t", model(20))
        reordered = dict(reversed(model(20).items()))
        table = await world.client.create_table("t", reordered, exist_ok=True)
        assert bits_of(await table.pull()) == bits_of(model(20))
        other = model(20) | {"layers.7.weight": np.zeros((1, 2))}
        with pytest.raises(TableExists, match=r"layers.7.weight \[2\], not \[1, 2\]"):
            await world.client.create_table("t", other, exist_ok=True)

    play(script)


def test_a_shard_that_dies_as_it_gets_the_names_delays_the_creation() -> None:
    async def script(world: DurableCluster) -> None:
        def kill_a_shard(request: object) -> None:
            if isinstance(request, StoreLayout) and len(world.up) == 2:
                world.kill(world.up[:1], silently=True)

        await asyncio.sleep(1)
        world.cluster.fabric.request_hooks.append(kill_a_shard)
        await world.client.create_table("t", model(20))
        assert len(world.up) == 1
        assert await pulled(world, "t") == bits_of(model(20))

    play(script, replicas=2)


def test_exist_ok_accepts_the_stored_rate_unless_another_is_given() -> None:
    async def script(world: DurableCluster) -> None:
        client = world.client
        await client.create_table("t", [0.0], optimizer=Optimizer(name="adam", learning_rate=0.1))
        table = await client.create_table(
            "t", [0.0], optimizer=Optimizer(name="adam"), exist_ok=True
        )
        await table.push([1.0])
        assert await table.pull() == pytest.approx([-0.1])
        adam = Optimizer(name="adam", learning_rate=0.001)
        with pytest.raises(TableExists, match="learning_rate 0.1, not 0.001"):
            await client.create_table("t", [0.0], optimizer=adam, exist_ok=True)
        with pytest.raises(TableExists, match="name adam, not adamw"):
            await client.create_table("t", [0.0], optimizer=Optimizer(name="adamw"), exist_ok=True)
        rule = SparseOptimizer(name="adam", learning_rate=0.1)
        await client.create_sparse_table("old", dim=1, optimizer=rule)
        for name, rate in (("old", 0.1), ("new", 0.001)):
            rows = await client.create_sparse_table(name, dim=1, optimizer="adam", exist_ok=True)
            assert rows.spec.optimizer.learning_rate == rate

    play(script)


def test_a_worker_that_leaves_frees_its_shadows() -> None:
    async def script(world: DurableCluster) -> None:
        async def shadow_bytes() -> int:
            await asyncio.sleep(1)
            tables = (t for member in world.up for t in member.peer.store.tables.values())
            return sum(one.shadows.nbytes for table in tables for one in table.slices.values())

        await asyncio.sleep(1)
        weights = np.zeros(4096, np.float32)
        table = await world.client.create_table("t", weights, min_slice_bytes=4096)
        table._host = "another host"  # so that the stream compresses
        for _ in range(2):  # the same handle starts over
            async with table.stream_deltas(weights, max_steps=1) as stream:
                for _ in range(2):
                    weights += 1
                    await stream.step()
                assert await shadow_bytes() >= weights.nbytes
            assert await shadow_bytes() == 0
        async with table.stream_deltas(weights, max_steps=1) as stream:
            assert await shadow_bytes() >= weights.nbytes
            for member in world.up:
                await table.router.pool.drop(member.peer.address)
            assert await shadow_bytes() == 0
            weights += 1
            await stream.step()
        assert await table.pull() == pytest.approx(5, rel=0.01)

    play(script)
