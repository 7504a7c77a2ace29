"""Decides when a map that was recovered from a peer can be trusted enough to change its chains.

The first peer to return to a coordinator that has lost its state may have an old map. For example, a
slice has the chain [A, B]. A is cut off and removed, and B commits further updates alone. The
coordinator restarts, and A happens to return first. If the leader now removed the missing B, it would
serve A's stale weights. So it changes no chain until every replica in the recovered map has reported
its own map, or is gone. Here B reports the later map, in which A is no replica. If B is gone, a saved
copy of the map may show the same; see `paramserver.checkpoint.saved_map`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection

from paramserver.base import REJOIN_GRACE, Clock, PauseAwareClock, PeerId
from paramserver.cluster.failure_detector import is_gone
from paramserver.cluster.leader.recovery_timer import MAX_POLL_GAP
from paramserver.cluster.map import ClusterMap
from paramserver.rpc import ConnectionPool

log = logging.getLogger(__name__)


class RollCall:
    """Decides when a cluster map that was recovered from a peer can be trusted.

    After the coordinator has lost its state, the first peer to return may bring an outdated map. So the
    leader changes no chain until each replica in that map has reported its own map, or is gone.

    Args:
        pool: Connections to other peers.
        timeout: Seconds after which a silent replica is given up.
        clock: Returns monotonic seconds.
    """

    def __init__(self, pool: ConnectionPool, timeout: float, clock: Clock) -> None:
        self._pool = pool
        self._timeout = timeout
        self._clock = clock
        self._awake = PauseAwareClock(clock(), MAX_POLL_GAP)
        self._since: dict[PeerId | None, float] = {}  # None stands for the storage
        self._heard: set[PeerId] = set()
        self._logged: set[PeerId] = set()

    async def is_over(
        self, cluster_map: ClusterMap, heard: Collection[PeerId], *, awaits_storage: bool
    ) -> bool:
        """Return True if a ``recovering`` map can now be trusted, because no replica is awaited.

        Even a dead replica is awaited for `REJOIN_GRACE` seconds. A later map may have replaced it with
        other peers, which need that time to reconnect. The result is False if the map is not
        ``recovering``.

        Args:
            cluster_map: The leader's map.
            heard: The peers that are known to have no later map.
            awaits_storage: True if the storage's copy of the map has not been read yet.
        """
        now = self._awake.read(self._clock())
        if not cluster_map.recovering:
            self._since = {}
            self._heard = set()
            self._logged = set()
            return False
        if awaits_storage and now - self._since.setdefault(None, now) < self._timeout:
            return False
        self._heard.update(heard)
        replicas = dict.fromkeys(one for chain in cluster_map.chains for one in chain.all_members)
        missing = [member for member in replicas if member.id not in self._heard]
        waited = {member: now - self._since.setdefault(member.id, now) for member in missing}
        if any(seconds < REJOIN_GRACE for seconds in waited.values()):
            return False
        missing = [member for member in missing if waited[member] < self._timeout]
        gone = await asyncio.gather(*(is_gone(self._pool, member) for member in missing))
        for member, dead in zip(missing, gone, strict=True):
            if dead:
                self._heard.add(member.id)
            elif member.id not in self._logged:
                self._logged.add(member.id)
                log.warning(
                    "%s may know a later cluster map: no slice is moved until it is back, for up to "
                    "cluster.recovery_timeout",
                    member.name,
                )
        return all(gone)
