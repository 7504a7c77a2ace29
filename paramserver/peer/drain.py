"""Hands a peer's slices and work to other peers, on an operator's request or before the peer exits.

A graceful shutdown (`Drain.run`) must lose no committed update that it can save. It therefore takes
these steps in this order, and the peer keeps serving requests throughout:

1. A shard registers as leaving, and waits until others have replaced it in its chains and as a reducer.
   This step comes first because a complete handoff leaves nothing to save and no run to stop.
2. The shard takes a checkpoint of each durable table of which it is still a replica.
3. If the shard still holds the last replica of part of a run, it stops that run, and waits until the
   driver has saved it. Otherwise the peer's worker finishes its work and leaves the run.

The two branches of step 3 exclude each other. A run stops only at the end of its current step, and may
need this peer's worker to get there, so the worker stays until the run is saved.

For example, peers A and B are each a shard and a worker, and a run's slices have the chain [A, B]. A
receives SIGTERM and registers as leaving. The leader takes A out of the chain, so A holds no last
replica, and its worker leaves. The run continues on B. At step 700, B receives SIGTERM too. No shard
can take its slices, so step 1 ends at once. B asks the scheduler to stop the run, and stays until the
driver has fetched the weights and written a checkpoint. Had B exited right away, the run would have to
resume from its last periodic checkpoint, perhaps that of step 400.

The waits for a handoff and for a driver end after ``cluster.recovery_timeout``, or after
`LEAVE_TIMEOUT` if the coordinator or the driver is unreachable.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from paramserver.base import (
    LEAVE_TIMEOUT,
    MIN_RETRY_DELAY,
    POLL_INTERVAL,
    PeerId,
    in_background,
    pluralize,
)
from paramserver.cluster import Chain, MapView, RunEntry
from paramserver.cluster.messages import DrainPeer, DrainStatus, Probe
from paramserver.coordination import Coordinator, MemberInfo
from paramserver.errors import NotReady, ParamserverError
from paramserver.peer.map_exchange import MapExchange
from paramserver.rpc import ConnectionPool, Request, Response, handles
from paramserver.scheduler import SchedulerHost
from paramserver.scheduler.messages import StopRun
from paramserver.training import Role

if TYPE_CHECKING:
    from paramserver.checkpoint import CheckpointService

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Drain:
    """Moves all slices and work off one peer.

    A `DrainPeer` request can complete only while `serve` is running.

    Attributes:
        me: This peer.
        role: Its worker role, if any.
        view: The cluster map.
        runs: Locates the run's scheduler.
        pool: Connections to other peers.
        coordinator: The cluster's membership.
        maps: Exchanges the cluster map with other shards.
        recovery_timeout: Seconds allowed for the handoff, and for the run to stop and be saved. If
            a required peer is unreachable, the wait ends after `LEAVE_TIMEOUT` instead.
        hosts_coordinator: True if this peer hosts the embedded coordinator.
        durable: Checkpoints tables; None unless this peer is a shard with a storage.
    """

    me: PeerId
    role: Role | None
    view: MapView
    runs: SchedulerHost
    pool: ConnectionPool
    coordinator: Coordinator
    maps: MapExchange
    recovery_timeout: float
    hosts_coordinator: bool
    durable: CheckpointService | None = None
    _requested: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    _role_has_left: bool = field(default=False, init=False)

    async def serve(self) -> None:
        """Wait until an operator asks to drain this peer, then let its worker finish its step."""
        await self._requested.wait()
        log.info("draining on request: this peer gets no slices or work until it is restarted")
        if self.role is not None:
            await self.role.leave(self.recovery_timeout)
        self._role_has_left = True

    @handles(DrainPeer)
    async def _drain(self, request: Request[DrainPeer]) -> Response:
        """Handle a `DrainPeer` request, and reply with the slices and work that this peer still has.

        The peer is marked as leaving, so that the leader moves its replicas to other shards.
        """
        name = self.me.name
        mine = self.coordinator.members.own_info
        if mine is None or (request.message.name, request.message.incarnation) != self.me:
            raise NotReady(f"{request.message.name} has restarted or is starting: drain it again")
        chains = self._own_chains()
        slices = sum(chain.slices for chain in chains)
        if chains and not self._has_other_shards():
            raise NotReady(
                f"cannot drain {name}: no other shard can take its {pluralize(slices, 'slice')}; "
                "start one with `paramserver start`"
            )
        if not self._requested.is_set():
            if (reason := await self._mark_leaving(mine, LEAVE_TIMEOUT)) is not None:
                raise NotReady(f"cannot drain {name}: {reason}")
            self._requested.set()
        receivers = sorted({c.joining.address for c in chains if c.joining is not None})
        schedulers = sum(chain.owner.kind == "run" for chain in chains)
        working = self.role is not None and not self._role_has_left
        return Response(DrainStatus(slices, schedulers, working, receivers, self.hosts_coordinator))

    async def run(self) -> None:
        """Before a shutdown, hand this peer's slices off, and let its worker finish its work.

        If this peer still holds the last replica of a slice of a run, stop that run and wait until its
        driver has saved a checkpoint. The module's docstring explains the order of the steps.
        """
        if self.durable is not None:
            self.durable.begin_shutdown()
        await self._hand_off_slices()
        await self.save_tables()
        if self.durable is not None:
            await self.durable.release()
        cluster_map = self.view.map
        unreplicated = {chain.owner for chain in cluster_map.chains if self._is_last_replica(chain)}
        for name in sorted(name for kind, name in unreplicated if kind == "table"):
            if not (cluster_map.run_of(name) or cluster_map.tables[name].storage):
                log.warning("table %r will be lost: only this peer has some of its weights", name)
        if needed := [run for run in cluster_map.runs.values() if self._is_needed(run)]:
            for run in needed:
                await self._stop(run)
        elif self.role is not None:
            await self.role.leave(self.recovery_timeout)

    async def save_tables(self) -> None:
        """Take a last checkpoint of each durable table of which this peer is still a replica.

        The checkpoint is needed even if another replica stays. That replica cannot take a checkpoint
        until a failover has removed this peer, and the coordinator may exit before the failover.
        """
        if self.durable is None:
            return
        self.durable.begin_shutdown()
        tried: set[str] = set()
        while True:
            await self.maps.exchange()
            owners = {chain.owner for chain in self._own_chains()}
            tables = {name for kind, name in owners if kind == "table"} - tried
            if not tables:
                return
            tried |= tables
            async with in_background(self.maps.repeat()):
                await self.durable.save(sorted(tables))

    async def _hand_off_slices(self) -> None:
        """Mark this peer as leaving, and wait until other shards have taken over its replicas.

        The leader assigns a leaving peer nothing new, even if no handoff is possible.
        """
        mine = self.coordinator.members.own_info
        can_hand_off = self._can_hand_off()
        if mine is None or "shard" not in mine.roles:
            return
        if can_hand_off:
            log.info("handing off this peer's slices to other shards")
        elif not self._connected:
            return
        reason = await self._mark_leaving(mine, LEAVE_TIMEOUT if can_hand_off else POLL_INTERVAL)
        if reason is None:
            reason = await self._wait_for(lambda: not self._can_hand_off(), self._handoff_blocker)
        if reason is not None:
            log.warning("failed to hand off slices: %s", reason)

    async def _mark_leaving(self, mine: MemberInfo, timeout: float) -> str | None:
        """Announce in the coordinator that this peer is leaving the cluster.

        The result is None on success, and otherwise the reason for the failure.
        """
        try:
            async with asyncio.timeout(timeout):
                await self.coordinator.members.register(replace(mine, leaving=True))
        except (ParamserverError, TimeoutError) as error:
            return str(error) or "the coordinator is unreachable"
        return None

    async def _wait_for(
        self, condition: Callable[[], bool], unreachable: Callable[[], Awaitable[str | None]]
    ) -> str | None:
        """Wait for ``condition``; return None on success, otherwise the reason for giving up.

        ``unreachable`` returns the name of a required party that cannot be reached, if any.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.recovery_timeout
        last_seen = loop.time()
        while not await self.view.changes.until(condition, POLL_INTERVAL):
            blocker = await unreachable()
            if blocker is None:
                last_seen = loop.time()
            if loop.time() > min(last_seen + LEAVE_TIMEOUT, deadline):
                timed_out = f"timed out after {self.recovery_timeout:g} s"
                return f"{blocker} is unreachable" if blocker else timed_out
        return None

    def _own_chains(self) -> list[Chain]:
        return [c for c in self.view.map.chains if any(m.id == self.me for m in c.all_members)]

    def _can_hand_off(self) -> bool:
        """Return True if this peer is a replica or a reducer, and another peer can replace it."""
        is_reducer = any(shard.id == self.me for shard in self.view.map.reducing_shards)
        if self._has_other_shards():
            return is_reducer or bool(self._own_chains())
        # A driver can replace the last reducer, but its run needs the coordinator too.
        return is_reducer and not self.hosts_coordinator

    def _has_other_shards(self) -> bool:
        return any(
            "shard" in peer.roles and not peer.leaving and peer.name != self.me.name
            for peer in self.coordinator.members.current.values()
        )

    async def _stop(self, run: RunEntry) -> None:
        """Request that the scheduler stop a run, and wait until the driver has saved it."""
        log.info("stopping run %s: it cannot go on without this peer", run.name)
        message = StopRun(run=run.name, reason=f"{self.me.name}, which holds slices, is leaving")
        now = asyncio.get_running_loop().time
        deadline = now() + LEAVE_TIMEOUT
        while True:
            try:
                address = self.runs.address(run.name)
                await self.pool.request(address, message, timeout=LEAVE_TIMEOUT)
                break
            except ParamserverError as error:
                # The scheduler may be moving, because its own peer is leaving too.
                may_move = self._connected and self._is_needed(run)
                if not may_move or now() > deadline:
                    log.warning("failed to stop run %s: %s", run.name, error)
                    return
            await asyncio.sleep(MIN_RETRY_DELAY)
        await self._wait_until_saved(run)

    async def _wait_until_saved(self, run: RunEntry) -> None:
        """Wait until the driver has saved a run and withdrawn it from the coordinator."""
        spec = None
        if self._connected:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL):
                    spec = await self.runs.spec(run)
        driver = spec.driver if spec is not None else None
        reason = await self._wait_for(
            lambda: not self._is_needed(run), lambda: self._save_blocker(driver)
        )
        if reason is not None:
            log.warning("shutting down although run %s may not be saved: %s", run.name, reason)

    async def _handoff_blocker(self) -> str | None:
        """Return "the coordinator" if this peer is disconnected from it, otherwise None."""
        return "the coordinator" if not self._connected else None

    async def _save_blocker(self, driver: tuple[str, int] | None) -> str | None:
        """Return who must become reachable before a run can be saved, or None if nobody must.

        The result names either the coordinator or the run's driver.

        During a coordinator outage, a responsive driver can still save the run. If the run's driver is
        unknown, any driver counts.
        """
        members = self.coordinator.members.current
        if not self._connected:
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
            await self.pool.request(member.address, Probe(), timeout=POLL_INTERVAL)
            return True
        return False

    def _is_needed(self, run: RunEntry) -> bool:
        """Return True if the run cannot go on without this peer, after any handoff has ended."""
        if run.script is not None and self.hosts_coordinator and not self._has_other_shards():
            return True
        if any(reducer.id == self.me for reducer in self.view.map.reducers(run.name)):
            return True
        return any(map(self._is_last_replica, self.view.map.chains_of_run(run.name)))

    def _is_last_replica(self, chain: Chain) -> bool:
        """Return True if this peer is in the chain and no other member stays in the cluster.

        Without the coordinator there is no failover, so no member counts as staying.
        """
        registered = self.coordinator.members.current.values() if self._connected else ()
        staying = {peer.id for peer in registered if not peer.leaving}
        members = {peer.id for peer in chain.members}
        return self.me in members and members.isdisjoint(staying - {self.me})

    @property
    def _connected(self) -> bool:
        return self.coordinator.state == "connected"
