"""Passes the cluster map directly between shards that shut down.

A checkpoint needs all replicas to agree on their chains. The coordinator may exit after it has
delivered a map to only some of them, and the others would wait forever for a replica that has left.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from paramserver.base import LONG_POLL_FRACTION, MIN_RETRY_DELAY, POLL_INTERVAL, PeerId
from paramserver.cluster import ClusterMap, MapView, parse_map
from paramserver.cluster.messages import GetMap, OfferMap, Probe
from paramserver.coordination import Coordinator
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool, Done, Request, Response, handles

log = logging.getLogger(__name__)

MAX_ROUNDS = 5
"""The most rounds of one exchange. Another round is needed only if the map changed meanwhile."""
MAX_TRIES = 3
"""The attempts to reach a shard in one round. A new map may close the connection to that shard."""


@dataclass(eq=False, repr=False)
class MapExchange:
    """Gives all shards that have a storage the newest cluster map that any of them has.

    Attributes:
        me: This peer.
        view: The cluster map.
        pool: Connections to other peers.
        coordinator: The cluster's membership, as last known.
        adopt: Applies a map if it descends from this peer's.
        timeout: Seconds after which a silent shard is left out of all further exchanges.
    """

    me: PeerId
    view: MapView
    pool: ConnectionPool
    coordinator: Coordinator
    adopt: Callable[[ClusterMap], None]
    timeout: float
    _silent: set[PeerId] = field(default_factory=set, init=False)

    async def exchange(self) -> None:
        """Exchange cluster maps with the other shards until all that respond have the newest map."""
        for _ in range(MAX_ROUNDS):
            before = self.view.map
            await asyncio.gather(*(self._reach(*shard) for shard in self._shards().items()))
            if self.view.map is before:
                return

    async def repeat(self) -> None:
        """Exchange maps periodically, until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            await self.exchange()

    def _shards(self) -> dict[PeerId, str]:
        """Return the other shards' addresses, or an empty dict if the cluster has no durable table."""
        cluster_map = self.view.map
        shards = {
            member.id: member.address
            for name, entry in cluster_map.tables.items()
            if entry.storage is not None
            for member in cluster_map.replicas_of(name)
        }
        if shards:  # the others may have an older map, in which they are still replicas
            registered = self.coordinator.members.current.values()
            shards |= {member.id: member.address for member in registered if member.storage}
        skipped = {self.me, *self._silent}
        return {shard: address for shard, address in shards.items() if shard not in skipped}

    async def _reach(self, shard: PeerId, address: str) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + self.timeout
        for _ in range(MAX_TRIES):
            try:
                await self._exchange_with(shard, address)
                return
            except ParamserverError as error:
                log.debug("cannot exchange cluster maps with %s: %s", shard.name, error)
                if isinstance(error.__cause__, ConnectionRefusedError):
                    return
            if now() >= deadline:
                self._silent.add(shard)
                return
            await asyncio.sleep(MIN_RETRY_DELAY)

    async def _exchange_with(self, shard: PeerId, address: str) -> None:
        probe = await self.pool.request(address, Probe(), timeout=self.timeout)
        mine = self.view.map
        if (probe.name, probe.incarnation) != shard:
            return  # the process that now has this address may belong to a new cluster
        if probe.map_version == mine.version:
            return
        if mine.has_seen(probe.map_version):
            await self.pool.request(address, OfferMap(mine.dump()), timeout=self.timeout)
        else:
            request = GetMap(after=mine.version, wait=0.0)
            reply = await self.pool.request(address, request, timeout=self.timeout)
            if reply.document is not None:
                await self._accept(parse_map(reply.document))

    @handles(OfferMap)
    async def _receive(self, request: Request[OfferMap]) -> Response:
        await self._accept(parse_map(request.message.document))
        return Response(Done())

    async def _accept(self, cluster_map: ClusterMap) -> None:
        """Adopt a map from another shard, after giving the coordinator time to deliver it.

        If this peer adopted the map first, an older map that the coordinator has yet to deliver would
        look like a rollback of the coordinator's state.
        """
        if self.coordinator.state == "connected":
            await self.view.changes.until(
                lambda: self.view.map.has_seen(cluster_map.version),
                min(POLL_INTERVAL, LONG_POLL_FRACTION * self.timeout),
            )
        self.adopt(cluster_map)
