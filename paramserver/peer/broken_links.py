"""What a peer does about its own broken links, to shards and to the coordinator.

A peer lists the shards that it cannot connect to in its registration, so the report arrives even if the
broken link is the one to the leader. `paramserver.cluster.leader.partitions` then moves the slices so
that nobody uses the link. No request would notice its repair, so this peer keeps trying to connect.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace
from itertools import compress

from paramserver.base import MAP_REPLY_TIMEOUT, POLL_INTERVAL, PeerId
from paramserver.cluster import ClusterMap, MapView, parse_map
from paramserver.cluster.messages import GetMap
from paramserver.coordination import MAX_UNREACHABLE, Coordinator, MemberInfo
from paramserver.errors import ParamserverError, StoreError
from paramserver.rpc import ConnectionPool, DialMonitor


async def report_broken_links(coordinator: Coordinator, dials: DialMonitor, timeout: float) -> None:
    """Tell the leader which shards this peer cannot connect to, until cancelled.

    The names are published in this peer's registration, as `MemberInfo.unreachable`.

    Args:
        coordinator: The cluster's membership.
        dials: Makes all of this peer's connections, and knows which attempts keep failing.
        timeout: Seconds for each attempt to connect again.
    """
    members = coordinator.members
    broken = set[PeerId]()

    async def is_broken(shard: MemberInfo) -> bool:
        try:
            await (await dials.connect(shard.address, timeout)).close()
        except ParamserverError:
            return True
        return False

    def misses_this_host(shard: MemberInfo) -> bool:
        """Return True if a shard cannot reach this host, so that the way back may be broken too."""
        if not shard.unreachable:
            return False
        own = members.own_info
        missed = map(members.current.get, shard.unreachable)
        return own is not None and any(one and one.host == own.host for one in missed)

    while True:
        await asyncio.sleep(POLL_INTERVAL)
        failing = dials.unreachable()
        suspects = [
            member
            for member in members.current.values()
            if "shard" in member.roles
            if member.address in failing or member.id in broken or misses_this_host(member)
        ][:MAX_UNREACHABLE]
        if not (suspects or broken):
            continue
        # The first attempts may have failed only because this process was paused.
        results = await asyncio.gather(*map(is_broken, suspects))
        broken = {shard.id for shard in compress(suspects, results)}
        names = tuple(sorted(shard.name for shard in broken))
        own = members.own_info
        if own is not None and own.unreachable != names:
            with contextlib.suppress(StoreError):  # the membership task repeats the write
                await members.register(replace(own, unreachable=names))


async def follow_schedulers_maps(
    coordinator: Coordinator,
    view: MapView,
    pool: ConnectionPool,
    adopt: Callable[[ClusterMap], None],
) -> None:
    """Fetch newer maps from the schedulers while the coordinator is unreachable, until cancelled.

    The leader may still reach the coordinator, and move slices. A worker with the old cluster map would
    then wait at a deposed primary forever, and to its scheduler it would seem to be waiting for the
    other workers. Each fetched map is passed to ``adopt``.
    """

    async def fetch(address: str) -> None:
        with contextlib.suppress(ParamserverError):
            request = GetMap(after=view.map.version, wait=0.0)
            reply = await pool.request(address, request, timeout=MAP_REPLY_TIMEOUT)
            if reply.document is not None:
                adopt(parse_map(reply.document))

    while True:
        await asyncio.sleep(POLL_INTERVAL)
        if coordinator.state != "connected":
            chains = map(view.map.scheduler_chain, view.map.runs)
            addresses = {member.address for chain in chains for member in chain.members}
            await asyncio.gather(*map(fetch, sorted(addresses)))
