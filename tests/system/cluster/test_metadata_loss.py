"""Runs and tables survive when the coordination store loses the cluster map and all run configs."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from pathlib import Path

import numpy as np

from paramserver.base.identity import new_identity
from paramserver.client.connect import Client, open_client
from paramserver.cluster.history import initial_map, new_id
from paramserver.cluster.map import ClusterMap
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.coordination.node_data import encode
from paramserver.coordination.store.interface import ANY, Delete
from paramserver.coordination.store.session import CoordinationStore
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import SECRET, cluster, until
from tests.system.cluster.test_corrupt_metadata import (
    BASE,
    Training,
    raw_store,
    value_of,
    zookeeper_address,
)

__all__ = ["zookeeper_address"]

TWO = np.full(4, 2, np.float32)


async def wipe(store: CoordinationStore) -> None:
    """Atomically delete the cluster map and all run configs."""
    runs = [f"{BASE}/config/{name}" for name in await store.children(f"{BASE}/config")]
    await store.multi([Delete(path, ANY) for path in (*runs, f"{BASE}/map")])


async def test_run_and_table_creation_survive_metadata_loss(
    zookeeper_address: str | None, tmp_path: Path
) -> None:
    async with (
        cluster(both=2, zookeeper=zookeeper_address) as running,
        raw_store(running.host) as store,
    ):
        training = Training(running, tmp_path)
        await training.wait_for_progress()
        known = running.host.view.map
        address = running.peers[0].address
        async with open_client(
            Client, [address], cluster="local", secret=SECRET, timeout=8.0
        ) as client:
            await wipe(store)
            table = await client.create_table("after-wipe", TWO)
            assert (await table.pull() == 2).all()
        await until(lambda: "after-wipe" in running.host.view.map.tables)
        await until(lambda: running.host.view.map.runs == known.runs)  # no longer flagged as lost
        placed = running.host.view.map
        assert placed.tables.keys() == {*known.tables, "after-wipe"}
        assert await value_of(store, f"config/{training.name}") is not None
        await training.wait_for_progress()
        # Deleting only the run's config is a deliberate withdrawal, not data loss.
        await store.delete(f"{BASE}/config/{training.name}", ANY)
        await until(lambda: running.host.view.map.default_run is None)
        assert await value_of(store, f"config/{training.name}") is None
        training.task.cancel()
        await asyncio.gather(training.task, return_exceptions=True)


async def test_shard_drains_promptly_after_metadata_loss(tmp_path: Path) -> None:
    async with cluster(both=2) as running, raw_store(running.host) as store:
        training = Training(running, tmp_path)
        await training.wait_for_progress()
        await wipe(store)
        async with asyncio.timeout(30.0):
            await running.peers[1].drain()
        assert not running.peers[1].store.tables
        await training.wait_for_progress()
        async with asyncio.timeout(30.0):
            await running.peers[0].drain()  # the last shard
        result, _ = await training.task
        assert (result.status, result.checkpoint is not None) == ("stopped", True)


async def test_new_leader_recovers_the_map_before_writing_one() -> None:
    async with cluster(shards=1) as running, raw_store(running.host) as store:
        (shard,) = running.peers
        async with open_client(
            Client, [shard.address], cluster="local", secret=SECRET, timeout=8.0
        ) as client:
            first = await client.create_table("first", TWO)
            await until(lambda: running.host.view.map == shard.view.map)
            shard.view.map = ClusterMap()  # as if it had joined after the wipe
            await wipe(store)
            await client.create_table("second", TWO)
            assert set(await client.tables()) == {"first", "second"}
            assert (await first.pull() == 2).all()


async def test_shard_keeps_its_table_while_the_coordinator_has_another_cluster(
    zookeeper_address: str | None,
) -> None:
    async with (
        cluster(shards=1, zookeeper=zookeeper_address) as running,
        raw_store(running.host) as store,
    ):
        (shard,) = running.peers
        async with open_client(
            Client, [shard.address], cluster="local", secret=SECRET, timeout=30.0
        ) as client:
            table = await client.create_table("t", TWO)
            other = initial_map().revised(founded=True, cluster_id=new_id())
            await store.set(f"{BASE}/map", encode({"request": "", "value": other.dump()}), ANY)
            watcher = Peer(
                running.host.config, new_identity("new"), SECRET, join=shard.join, candidate=False
            )
            async with watcher.running():
                members = watcher.coordinator.members
                await until(lambda: shard.me in [peer.id for peer in members.refused])
                assert shard.me.name not in members.current
                assert [shard.me.name] in [one["peers"] for one in watcher.health.problems()]
                assert (await table.pull() == 2).all()
            await wipe(store)
            await client.create_table("u", TWO)
            assert set(await client.tables()) == {"t", "u"}


async def test_tables_survive_a_restart_of_the_coordinator_host() -> None:
    engine = partial(open_optimizer_device, "numpy")

    def peer(name: str, port: int = 0, join: str | None = None) -> Peer:
        config = PeerConfig(cluster=ClusterConfig(timeout=4.0, port=port))
        shard = join is not None
        return Peer(
            config, new_identity(name), SECRET, shard=shard, join=join, open_optimizer_device=engine
        )

    def client(host: Peer) -> contextlib.AbstractAsyncContextManager[Client]:
        return open_client(Client, [host.address], cluster="local", secret=SECRET, timeout=8.0)

    async with contextlib.AsyncExitStack() as members:
        async with peer("host").running() as host:
            for name in ("b", "c"):
                await members.enter_async_context(peer(name, join=host.address).running())
            async with client(host) as user:
                await user.create_table("kept", TWO)
        port = int(host.address.rpartition(":")[2])
        async with peer("host", port).running() as host, client(host) as user:
            await user.create_table("new", TWO)
            assert (await (await user.open_table("kept")).pull() == 2).all()
