"""Finds out whether a run's shards are alive, before a worker is blamed for not reaching them.

A worker cannot tell a dead shard from a broken link, and neither can the scheduler from the workers'
reports: those who have not complained may be idle, or may have died with the shard. For example, half
of the hosts lose power, and take both replicas of a slice with them. The surviving workers report that
slice's primary, while the dead ones report nothing. Evicting the survivors would not help, and a
script's workers would lose their state. So only a shard's own reply counts as evidence that it lives.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from itertools import compress

from paramserver.base import PROBE_TIMEOUT, Clock, PeerId
from paramserver.cluster.messages import Probe
from paramserver.coordination import Member
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool

log = logging.getLogger(__name__)


async def responds(pool: ConnectionPool, peer: Member, timeout: float) -> bool:
    """Return True if this incarnation of ``peer`` responds to a probe within ``timeout`` seconds."""
    try:
        result = await pool.request(peer.address, Probe(), timeout=timeout)
    except ParamserverError as error:
        log.debug("%s did not respond to a probe: %s", peer.id, error)
        return False
    return PeerId(result.name, result.incarnation) == peer.id


class ShardProbes:
    """Probes shards on demand, and remembers which of them have recently been silent.

    Args:
        pool: Connections to the shards.
        clock: Returns monotonic seconds.
        grace: Seconds that the workers get to reconnect to a shard that has been silent.
    """

    def __init__(self, pool: ConnectionPool, clock: Clock, grace: float) -> None:
        self._pool = pool
        self._clock = clock
        self._grace = grace
        self._grace_ends: dict[Member, float] = {}

    async def find_alive(self, shards: Collection[Member]) -> set[Member]:
        """Return the ``shards`` that respond now, and have missed no probe within the grace period."""
        ordered = sorted(shards, key=lambda shard: shard.id)
        probes = [responds(self._pool, shard, PROBE_TIMEOUT) for shard in ordered]
        responding = set(compress(ordered, await asyncio.gather(*probes)))
        now = self._clock()
        self._grace_ends = {shard: end for shard, end in self._grace_ends.items() if now < end}
        self._grace_ends |= dict.fromkeys(set(shards) - responding, now + self._grace)
        return responding - self._grace_ends.keys()
