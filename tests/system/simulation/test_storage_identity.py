"""Clusters whose storage is not mounted, or is another one than their tables were written to."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.checkpoint.storage.directory import MARKER, Subdirectory, marker
from paramserver.errors import NotReady, StorageFailed
from tests.harness.simulation.durability import DurableCluster, MemoryDirectory
from tests.system.simulation.test_durability import create, play, problems, restart, save_pushes


def mount(world: DurableCluster, disk: MemoryDirectory, identity: str) -> None:
    """Make ``disk`` the storage of the shards that start from now on."""
    disk.files[MARKER] = marker(identity)
    world.cluster.storage = Subdirectory(disk, "", identity)


async def replace_shards(world: DurableCluster) -> None:
    """Restart the shards, but not the coordinator, which keeps the cluster map."""
    world.kill(world.up)
    world.start_shards(1)
    await asyncio.sleep(20)


async def weights(world: DurableCluster) -> set[float]:
    return set(await (await create(world, exist_ok=True)).pull())


def test_a_dropped_mount_is_reported_while_idle_and_recovers() -> None:
    async def script(world: DurableCluster) -> None:
        mount(world, disk := MemoryDirectory(), "right")
        await restart(world)
        table = await create(world)
        await save_pushes(table, 1)
        files = disk.files
        disk.files = {}
        await asyncio.sleep(15)
        assert f"shard {world.up[0].name} cannot use" in problems(world)["storage_unavailable"]
        with pytest.raises(StorageFailed, match="not mounted"):
            await save_pushes(table, 1)
        assert disk.files == {}
        disk.files = files
        await table.checkpoint()
        await asyncio.sleep(15)
        assert not problems(world)
        await restart(world)
        assert await weights(world) == {2.0}

    play(script)


def test_a_table_is_restored_although_the_first_shard_had_another_storage() -> None:
    async def script(world: DurableCluster) -> None:
        await save_pushes(await create(world), 1)
        mount(world, other := MemoryDirectory(), "other")
        await restart(world)
        await asyncio.sleep(10)
        (wrong,) = world.up
        world.cluster.storage = world.storage
        world.start_shards(1)
        with pytest.raises(NotReady):
            await create(world, exist_ok=True)
        assert f"{wrong.name} has storage other" in problems(world)["restore_failed"]
        world.kill([wrong])
        assert await weights(world) == {1.0}
        assert [*other.files] == [MARKER]

    play(script)


def test_a_shard_with_another_storage_writes_no_slice_of_a_table() -> None:
    async def script(world: DurableCluster) -> None:
        table = await create(world)
        await save_pushes(table, 1)
        mount(world, other := MemoryDirectory(), "other")
        world.start_shards(1)
        await asyncio.sleep(30)  # for the leader to move a slice there
        with pytest.raises(StorageFailed, match="is storage other"):
            await save_pushes(table, 1)
        assert [*other.files] == [MARKER]

    play(script)


def test_a_lost_table_waits_for_its_own_storage() -> None:
    async def script(world: DurableCluster) -> None:
        await save_pushes(await create(world), 1)
        mount(world, MemoryDirectory(), "other")
        await replace_shards(world)
        assert "table t is in storage memory" in problems(world)["restore_failed"]
        world.cluster.storage = world.storage
        await replace_shards(world)
        assert await weights(world) == {1.0}
        assert not problems(world)

    play(script)


def test_dropping_a_table_of_another_storage_lets_the_cluster_go_on() -> None:
    async def script(world: DurableCluster) -> None:
        await save_pushes(await create(world), 1)
        mount(world, world.storage, "new")  # initialized again, after its marker was damaged
        await replace_shards(world)
        await world.client.drop_table("t")
        assert await weights(world) == {1.0}

    play(script)


def test_two_stored_tables_of_one_name_are_reported_and_neither_is_served() -> None:
    async def script(world: DurableCluster) -> None:
        await save_pushes(await create(world), 1)
        files = world.storage.files
        copies = {key.replace("tables/", "tables/copy-"): data for key, data in files.items()}
        files |= copies
        await restart(world)
        with pytest.raises(NotReady):
            await create(world, exist_ok=True)
        assert "copy-t-" in problems(world)["restore_failed"]
        world.storage.delete([*copies])
        assert await weights(world) == {1.0}

    play(script)
