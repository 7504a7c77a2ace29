"""A cluster whose shards are killed, frozen and cut off, and when it is whole again."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

from paramserver.base.clock import PauseAwareClock
from paramserver.base.identity import PeerId, new_identity
from paramserver.base.waiting import cancel_and_wait
from paramserver.cluster.map import ClusterMap
from paramserver.config.sections import ClusterConfig, PeerConfig, ZooKeeperConfig
from paramserver.errors import NotReady
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.faults.exactly_once.cuts import Cuts
from tests.harness.faults.exactly_once.shards import ShardProcesses

HOST = "host"
"""The peer of this process; it holds no slices."""
SHARDS, REPLICAS = 4, 2
PATIENCE = 60.0
"""Seconds from a fault until its victim is gone, or all is whole again."""
DIES_WITHIN = 1.0
"""Seconds in which a shard comes to a fail point, if pushes have it do so."""
LOOK_EVERY, STILL = 0.1, 1.0
"""Seconds between two looks at the clock, and those after which this process has stood still."""


class ShardCluster:
    """Four shards with two copies of each slice, as ``peer`` of this process sees them."""

    def __init__(self, peer: Peer, processes: ShardProcesses, cuts: Cuts) -> None:
        self._peer = peer
        self._processes = processes
        self._cuts = cuts
        self._dead: set[PeerId] = set()
        self._clock = PauseAwareClock(time.monotonic(), STILL)

    def __repr__(self) -> str:
        return f"<ShardCluster at {self.address}, {len(self._dead)} kills>"

    @property
    def config(self) -> ClusterConfig:
        """The configuration that its peers share."""
        return self._peer.config.cluster

    @property
    def address(self) -> str:
        """The address at which clients find it."""
        return self._peer.address

    @property
    def map(self) -> ClusterMap:
        """The newest map."""
        return self._peer.view.map

    @property
    def leader(self) -> PeerId | None:
        """The shard that leads, None if there was no leader yet."""
        found = self._peer.coordinator.leader()
        return found.id if found is not None else None

    @property
    def shards(self) -> set[PeerId]:
        """The shards that the coordinator knows, without those that were killed."""
        members = self._peer.coordinator.members.current.values()
        known = {one.id for one in members if "shard" in one.roles}
        return known - self._dead

    @property
    def victims(self) -> set[PeerId]:
        """The shards that may be killed: those that are processes."""
        return {one for one in self.shards if one.name in self._processes.names}

    @property
    def stalled(self) -> float:
        """The seconds for which this process stood still: then nothing can be said about others."""
        return self._clock.stalled

    async def watch_clock(self) -> None:
        """Notice if this process stands still, until cancelled."""
        while True:
            self._clock.read(time.monotonic())
            await asyncio.sleep(LOOK_EVERY)

    def start(self, name: str) -> None:
        """Start a shard, or one that was killed again."""
        self._processes.start(name)

    def kill(self, victim: PeerId) -> None:
        """Kill a shard, and wait until its process has ended."""
        self._processes.kill(victim.name)
        self._dead.add(victim)

    async def die(self, victim: PeerId, point: str) -> bool:
        """Have a shard die at a fail point; if it does not come there, kill it and return False."""
        reached = await self._processes.die(victim.name, point, DIES_WITHIN)
        self.kill(victim)
        return reached

    def freeze(self, victim: PeerId) -> None:
        """Stop a shard's process; its sockets stay open."""
        self._processes.freeze(victim.name)

    def thaw(self, victim: PeerId) -> None:
        """Have a frozen shard go on."""
        self._processes.thaw(victim.name)

    def cut(self, victim: PeerId, *, hears: bool) -> None:
        """Cut a shard's links to all other peers one way: it hears them, or they hear it."""
        others = [HOST, *(one.name for one in self.shards if one != victim)]
        ways = [(victim.name, other) for other in others]
        self._cuts.cut(ways if hears else [(other, me) for me, other in ways])

    def mend(self) -> None:
        """Mend all links."""
        self._cuts.mend()

    def _is_whole(self) -> bool:
        shards = self.shards
        return len(shards) == SHARDS and all(
            chain.joining is None
            and len(chain.members) == REPLICAS
            and shards.issuperset(one.id for one in chain.members)
            for chain in self.map.chains
        )

    async def until_whole(self) -> None:
        """Wait until all shards are there and every slice has all its copies.

        Raises:
            NotReady: that took too long, or a shard ended by itself.
        """
        await self._until(self._is_whole, "shards or copies are missing")

    async def until_gone(self, victim: PeerId) -> None:
        """Wait until the session of a frozen shard has ended.

        Raises:
            NotReady: that took too long, or a shard ended by itself.
        """
        await self._until(lambda: victim not in self.shards, f"{victim} is still a member")

    async def until_replaced(self, victim: PeerId) -> None:
        """Wait until a shard that was cut off holds no slice.

        Raises:
            NotReady: that took too long, or a shard ended by itself.
        """
        await self._until(
            lambda: all(victim != one.id for chain in self.map.chains for one in chain.members),
            f"{victim} still holds slices",
        )

    async def _until(self, condition: Callable[[], bool], otherwise: str) -> None:
        give_up = time.monotonic() + PATIENCE
        while not condition():
            if (ended := self._processes.ended()) or time.monotonic() > give_up:
                raise NotReady("; ".join(ended) or f"{otherwise} after {PATIENCE:g} s")
            await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def open_cluster(
    folder: Path, zookeeper: str | None, *, cuts: Cuts | None = None, immortal: int = 0
) -> AsyncIterator[ShardCluster]:
    """Start a cluster whose logs are in ``folder``, and wait until it is whole.

    The peers meet at ``zookeeper``; without one this process hosts the coordinator. If there are
    ``cuts`` to be made, all connections between peers pass through this process. ``immortal`` shards
    are peers of this process, the others are processes.
    """
    shards = [f"shard-{number}" for number in range(SHARDS)]
    async with contextlib.AsyncExitStack() as stack:
        places = await stack.enter_async_context(cuts.between(HOST, *shards)) if cuts else {}
        cluster = ClusterConfig(
            zookeeper=ZooKeeperConfig(address=zookeeper), **places.get(HOST, {})
        )
        peer = Peer(PeerConfig(cluster=cluster), new_identity(HOST), b"", candidate=False)
        await stack.enter_async_context(peer.running())
        options = [
            *(("--join", peer.address) if zookeeper is None else ("--zookeeper", zookeeper)),
            f"--set=cluster.replicas={REPLICAS}",
            "--set=device.select=numpy",
        ]
        processes = stack.enter_context(ShardProcesses(folder, options, places))
        found = ShardCluster(peer, processes, cuts or Cuts())
        stack.push_async_callback(cancel_and_wait, asyncio.create_task(found.watch_clock()))
        for name in shards[:immortal]:
            await stack.enter_async_context(_shard_here(name, cluster, peer.address).running())
        for name in shards[immortal:]:
            found.start(name)
        await found.until_whole()
        yield found


def _shard_here(name: str, cluster: ClusterConfig, host: str) -> Peer:
    """Return a shard that runs in this process."""
    return Peer(
        PeerConfig(cluster=cluster),
        new_identity(name),
        b"",
        shard=True,
        join=host if cluster.zookeeper.address is None else None,
        open_optimizer_device=partial(open_optimizer_device, "numpy"),
    )
