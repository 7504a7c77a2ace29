"""Tells an overloaded cluster from a dead one, so that a driver waits for the former."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection

from paramserver.base import PeerId
from paramserver.coordination import Coordinator

CHECK_INTERVAL = 0.5
MIN_PAUSE = 1.0
"""A check that is this many seconds late shows that the driver's own machine is overloaded."""
MAX_PATIENCE = 30
"""The longest wait for an overloaded cluster, as a multiple of ``recovery_timeout``."""


class OverloadDetector:
    """Remembers the latest sign that processes are alive, but too slow to answer in time.

    One sign is a pause of this process. The other is a peer whose session has expired, and that has
    registered again as the same incarnation. Neither a dead peer nor one that keeps crashing does that.
    """

    def __init__(self) -> None:
        self._seen_at = -math.inf
        self._present: set[PeerId] = set()
        self._known: dict[str, PeerId] = {}

    def excuses(self, outage: float, recovery_timeout: float, now: float) -> bool:
        """Return True if overload explains why a run has been unreachable for ``outage`` seconds."""
        return now - self._seen_at <= recovery_timeout and outage <= MAX_PATIENCE * recovery_timeout

    def record_members(self, members: Collection[PeerId], now: float) -> None:
        """Record the cluster's current members."""
        for peer in members:
            if peer not in self._present and self._known.get(peer.name) == peer:
                self._seen_at = now
            self._known[peer.name] = peer
        self._present = set(members)

    async def watch(self, coordinator: Coordinator) -> None:
        """Watch the cluster's members and this process's own pauses for overload, until cancelled."""
        clock = asyncio.get_running_loop().time
        while True:
            now = clock()
            self.record_members([member.id for member in coordinator.members.current.values()], now)
            await asyncio.sleep(CHECK_INTERVAL)
            if clock() - now > CHECK_INTERVAL + MIN_PAUSE:
                self._seen_at = clock()
