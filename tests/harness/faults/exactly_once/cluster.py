"""A cluster whose shards can be killed, frozen and partitioned."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path

from paramserver.base.clock import PauseAwareClock
from paramserver.base.identity import PeerId, new_identity
from paramserver.base.waiting import cancel_and_wait
from paramserver.cluster.map import ClusterMap
from paramserver.config.keyring import Keyring
from paramserver.config.sections import ClusterConfig, PeerConfig, ZooKeeperConfig
from paramserver.errors import NotReady
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.faults.exactly_once.partitions import Partitions
from tests.harness.faults.exactly_once.shards import ShardProcesses

HOST = "host"
"""Name of the peer in this process, which holds no slices."""
SHARDS = 4
REPLICAS = 2
SHARD_NAMES = tuple(f"shard-{number}" for number in range(SHARDS))
RECOVERY_TIMEOUT = 60.0
"""Seconds allowed for removing a failed shard, or for restoring full replication."""
FAIL_POINT_TIMEOUT = 1.0
"""Seconds to wait for a shard to reach a fail point."""
POLL_INTERVAL = 0.1
"""Seconds between two readings of the clock."""
STALL_THRESHOLD = 1.0
"""The gap between two clock readings, in seconds, that counts as a stall of this process."""


class ShardCluster:
    """Four shards with two replicas per slice, observed through the local ``peer``."""

    def __init__(self, peer: Peer, processes: ShardProcesses, partitions: Partitions) -> None:
        self._peer = peer
        self._processes = processes
        self._partitions = partitions
        self._dead: set[PeerId] = set()
        self._clock = PauseAwareClock(time.monotonic(), STALL_THRESHOLD)

    def __repr__(self) -> str:
        return f"<ShardCluster at {self.address}, {len(self._dead)} kills>"

    @property
    def config(self) -> ClusterConfig:
        """The configuration that its peers share."""
        return self._peer.config.cluster

    @property
    def address(self) -> str:
        """The address that clients connect to."""
        return self._peer.address

    @property
    def map(self) -> ClusterMap:
        """The newest map."""
        return self._peer.view.map

    @property
    def leader(self) -> PeerId | None:
        """The current leader, or None if none has been elected yet."""
        result = self._peer.coordinator.leader()
        return result.id if result is not None else None

    @property
    def shards(self) -> set[PeerId]:
        """The shards that the coordinator knows, without those that were killed."""
        members = self._peer.coordinator.members.current.values()
        known = {one.id for one in members if "shard" in one.roles}
        return known - self._dead

    @property
    def victims(self) -> set[PeerId]:
        """The shards that can be killed: those that run in separate processes."""
        return {one for one in self.shards if one.name in self._processes.names}

    @property
    def stalled(self) -> float:
        """Total seconds for which this process stalled, which invalidates timing measurements."""
        return self._clock.stalled

    async def watch_clock(self) -> None:
        """Detect stalls of this process until cancelled."""
        while True:
            self._clock.read(time.monotonic())
            await asyncio.sleep(POLL_INTERVAL)

    def start(self, name: str) -> None:
        """Start or restart a shard."""
        self._processes.start(name)

    def kill(self, victim: PeerId) -> None:
        """Kill a shard, and wait until its process has ended."""
        self._processes.kill(victim.name)
        self._dead.add(victim)

    async def crash_at(self, victim: PeerId, point: str) -> bool:
        """Crash a shard at a fail point; if it does not get there, kill it and return False."""
        reached = await self._processes.crash_at(victim.name, point, FAIL_POINT_TIMEOUT)
        self.kill(victim)
        return reached

    def freeze(self, victim: PeerId) -> None:
        """Suspend a shard's process; its sockets stay open."""
        self._processes.freeze(victim.name)

    def thaw(self, victim: PeerId) -> None:
        """Resume a frozen shard."""
        self._processes.thaw(victim.name)

    def cut(self, victim: PeerId, *, outbound: bool) -> None:
        """Block a shard's outbound traffic to all other peers, or else its inbound traffic."""
        others = [HOST, *(one.name for one in self.shards if one != victim)]
        directions = [(victim.name, other) for other in others]
        self._partitions.cut(directions if outbound else [(other, me) for me, other in directions])

    def heal(self) -> None:
        """End all partitions."""
        self._partitions.heal()

    def _is_healthy(self) -> bool:
        shards = self.shards
        return len(shards) == SHARDS and all(
            not chain.in_transition
            and len(chain.members) == REPLICAS
            and shards.issuperset(one.id for one in chain.members)
            for chain in self.map.chains
        )

    async def until_healthy(self) -> None:
        """Wait until all shards are registered and every slice is fully replicated."""
        await self._until(self._is_healthy, "shards or replicas are missing")

    async def until_removed(self, victim: PeerId) -> None:
        """Wait until the session of a frozen shard has expired."""
        await self._until(lambda: victim not in self.shards, f"{victim} is still a member")

    async def until_replaced(self, victim: PeerId) -> None:
        """Wait until a partitioned shard holds no slices."""
        await self._until(
            lambda: all(victim != one.id for chain in self.map.chains for one in chain.members),
            f"{victim} still holds slices",
        )

    async def _until(self, condition: Callable[[], bool], message: str) -> None:
        """Poll ``condition``; raise `NotReady` on timeout or if a shard exits unexpectedly."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        while not condition():
            if (ended := self._processes.ended()) or time.monotonic() > deadline:
                raise NotReady("; ".join(ended) or f"{message} after {RECOVERY_TIMEOUT:g} s")
            await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def open_cluster(
    directory: Path,
    zookeeper: str | None,
    *,
    partitions: Partitions | None = None,
    in_process: int = 0,
    secret_files: Mapping[str, Path] | None = None,
) -> AsyncIterator[ShardCluster]:
    """Start a cluster and wait until it is healthy.

    Args:
        directory: Where the shards write their logs.
        zookeeper: The ZooKeeper address, or None to host the coordinator in this process.
        partitions: If given, all connections between peers go through its proxies.
        in_process: Number of shards that run in this process and are never killed.
        secret_files: The secret file of each peer, if the cluster is to have a secret.
    """
    async with contextlib.AsyncExitStack() as stack:
        overrides = (
            await stack.enter_async_context(partitions.between(HOST, *SHARD_NAMES))
            if partitions
            else {}
        )
        for name, path in (secret_files or {}).items():
            overrides.setdefault(name, {})["secret_file"] = path
            if name in SHARD_NAMES[::2]:  # another address than the bound one is reached by TLS
                overrides[name]["advertise"] = "localhost"
        cluster = ClusterConfig(
            zookeeper=ZooKeeperConfig(address=zookeeper), **overrides.get(HOST, {})
        )
        secret = Keyring(secret_files[HOST]) if secret_files else b""
        peer = Peer(PeerConfig(cluster=cluster), new_identity(HOST), secret, candidate=False)
        await stack.enter_async_context(peer.running())
        options = [
            *(("--join", peer.address) if zookeeper is None else ("--zookeeper", zookeeper)),
            f"--set=cluster.replicas={REPLICAS}",
            "--set=device.select=numpy",
        ]
        processes = stack.enter_context(ShardProcesses(directory, options, overrides))
        result = ShardCluster(peer, processes, partitions or Partitions())
        stack.push_async_callback(cancel_and_wait, asyncio.create_task(result.watch_clock()))
        for name in SHARD_NAMES[:in_process]:
            await stack.enter_async_context(_local_shard(name, cluster, peer.address).running())
        for name in SHARD_NAMES[in_process:]:
            result.start(name)
        await result.until_healthy()
        yield result


def _local_shard(name: str, cluster: ClusterConfig, host: str) -> Peer:
    """Return a shard that runs in this process."""
    return Peer(
        PeerConfig(cluster=cluster),
        new_identity(name),
        b"",
        shard=True,
        join=host if cluster.zookeeper.address is None else None,
        open_optimizer_device=partial(open_optimizer_device, "numpy"),
    )
