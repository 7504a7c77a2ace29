"""How a peer leaves in good order: nothing that others need goes with it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace

from paramserver.base.identity import PeerId
from paramserver.base.timing import LEAVE_TIMEOUT, POLL_INTERVAL
from paramserver.cluster.map import Chain, ClusterMap, RunEntry
from paramserver.cluster.map_view import MapView
from paramserver.coordination.coordinator import Coordinator, MemberInfo
from paramserver.errors import ParamserverError
from paramserver.peer.role import Role
from paramserver.scheduler.host import SchedulerHost
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.cluster import Probe
from paramserver.wire.messages.scheduler import StopRun

log = logging.getLogger(__name__)


class Drain:
    """Makes one peer ready to leave.

    ``recovery_timeout`` is the seconds that other peers may take to get its slices, and a run to end and to be
    saved. If one that is needed for that is out of reach, the peer waits `LEAVE_TIMEOUT` at most.
    """

    def __init__(
        self,
        me: PeerId,
        role: Role | None,
        view: MapView,
        runs: SchedulerHost,
        pool: ConnectionPool,
        coordinator: Coordinator,
        *,
        recovery_timeout: float,
    ) -> None:
        self._me = me
        self._role = role
        self._view = view
        self._runs = runs
        self._pool = pool
        self._coordinator = coordinator
        self._recovery_timeout = recovery_timeout

    def __repr__(self) -> str:
        return f"<Drain of {self._me}>"

    async def run(self) -> None:
        """Give this peer's slices to others, and let the role finish its work.

        If no other peer can take them, the run stops, and its driver saves it before this peer ends.
        """
        await self._hand_off_slices()
        cluster_map = self._view.map
        run = cluster_map.run
        run_table = run.table if run is not None else None
        unreplicated = {chain.table for chain in cluster_map.chains if self._is_last_replica(chain)}
        for table in sorted({name for name in unreplicated if name is not None} - {run_table}):
            log.warning(
                "table %s loses the slices that this peer holds: no other copy exists", table
            )
        if run is not None and self._is_needed(cluster_map):
            await self._stop(run)
        elif self._role is not None:
            await self._role.leave(self._recovery_timeout)

    async def _hand_off_slices(self) -> None:
        """Wait until this peer has no place in a chain, for as long as others can take it.

        Whether they can or not, the leader gives it nothing new from now on.
        """
        members = self._coordinator.members
        mine, can_hand_off = members.mine, self._can_hand_off()
        if mine is None or "shard" not in mine.roles:
            return
        if can_hand_off:
            log.info("giving the slices that this peer holds to others")
        elif self._coordinator.state != "connected":
            return
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT if can_hand_off else POLL_INTERVAL):
                await members.register(replace(mine, leaving=True))
        except (ParamserverError, TimeoutError) as error:
            reason: str | None = str(error) or "the coordinator is out of reach"
        else:
            reason = await self._wait_for(
                lambda: not self._can_hand_off(), self._unreachable_coordinator
            )
        if reason is not None:
            log.warning("the slices were not given away: %s", reason)

    async def _wait_for(
        self, condition: Callable[[], bool], unreachable: Callable[[], Awaitable[str | None]]
    ) -> str | None:
        """Wait for a condition; return None, or why it was given up.

        ``unreachable`` returns who is needed for it and out of reach.
        """
        loop = asyncio.get_running_loop()
        deadline, last_seen = loop.time() + self._recovery_timeout, loop.time()
        while not await self._view.changes.until(condition, POLL_INTERVAL):
            blocker = await unreachable()
            if blocker is None:
                last_seen = loop.time()
            if loop.time() > min(last_seen + LEAVE_TIMEOUT, deadline):
                return (
                    f"{blocker} is out of reach"
                    if blocker
                    else f"not within {self._recovery_timeout:g} s"
                )
        return None

    def _can_hand_off(self) -> bool:
        """Return True if this peer has slices, or the run, that another one can get.

        Those that are to have one copy stay.
        """
        has_replicas = any(
            chain.replicas > 1 and any(member.id == self._me for member in chain.members)
            for chain in self._view.map.chains
        )
        others = any(
            "shard" in peer.roles and not peer.leaving and peer.name != self._me.name
            for peer in self._coordinator.members.current.values()
        )
        return others and has_replicas

    async def _stop(self, run: RunEntry) -> None:
        """Ask the scheduler to stop a run, and wait until its driver has saved it."""
        log.info("stopping run %s: this peer holds a part of it", run.name)
        reason = f"{self._me.name}, which holds slices, is leaving"
        try:
            await self._pool.request(
                self._runs.address(run.name),
                StopRun(run=run.name, reason=reason),
                timeout=LEAVE_TIMEOUT,
            )
        except ParamserverError as error:
            log.warning("run %s was not stopped: %s", run.name, error)
            return
        await self._wait_until_saved(run)

    async def _wait_until_saved(self, run: RunEntry) -> None:
        """Wait until the driver has saved a run and withdrawn it from the coordinator."""
        spec = None
        if self._coordinator.state == "connected":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL):
                    spec = await self._runs.spec(run)
        driver = spec.driver if spec is not None else None
        reason = await self._wait_for(
            lambda: self._is_over(run), lambda: self._unreachable_for_save(driver)
        )
        if reason is not None:
            log.warning("leaving, though run %s may not be saved: %s", run.name, reason)

    async def _unreachable_coordinator(self) -> str | None:
        """Return "the coordinator" if it is out of reach, else None."""
        return "the coordinator" if self._coordinator.state != "connected" else None

    async def _unreachable_for_save(self, driver: tuple[str, int] | None) -> str | None:
        """Return who is out of reach: the driver, which saves the run, or the coordinator; or None.

        While the coordinator is away, a driver that answers may still save the run. Any driver counts
        if the coordinator has not said which one drives the run.
        """
        members = self._coordinator.members.current
        if self._coordinator.state != "connected":
            for peer in members.values():
                if peer.driver and driver in (None, peer.id) and await self._responds(peer):
                    return None
            return "the coordinator"
        if driver is not None:
            registered = members.get(driver[0])
            if registered is None or registered.incarnation != driver[1]:
                return f"its driver {driver[0]}"
        return None

    async def _responds(self, member: MemberInfo) -> bool:
        with contextlib.suppress(ParamserverError):
            await self._pool.request(member.address, Probe(), timeout=POLL_INTERVAL)
            return True
        return False

    def _is_over(self, run: RunEntry) -> bool:
        cluster_map = self._view.map
        return cluster_map.run is None or not self._is_needed(cluster_map)

    def _is_needed(self, cluster_map: ClusterMap) -> bool:
        """Return True if no other peer has a copy of the run's scheduler, or of slices of its model."""
        return any(map(self._is_last_replica, cluster_map.chains_of_run))

    def _is_last_replica(self, chain: Chain) -> bool:
        """Return True if no other member of a chain that this peer belongs to can take over.

        Without the coordinator none can, since no leader can say so.
        """
        connected = self._coordinator.state == "connected"
        registered = self._coordinator.members.current.values() if connected else ()
        staying = {peer.id for peer in registered if not peer.leaving}
        members = {peer.id for peer in chain.members}
        return self._me in members and members.isdisjoint(staying - {self._me})
