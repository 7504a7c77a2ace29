"""Tracks the cluster's current run on a peer, and hosts its scheduler replica if assigned."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping

from paramserver.base.clock import Clock
from paramserver.base.identity import PeerId
from paramserver.base.timing import POLL_INTERVAL, PROBE_TIMEOUT
from paramserver.cluster.chain import CatchUpStatus, Position
from paramserver.cluster.map import ClusterMap, Member, RunEntry, removed_members
from paramserver.cluster.map_view import MapView
from paramserver.cluster.positions import position_in
from paramserver.cluster.run_specs import read_spec
from paramserver.cluster.sender import LinkMonitor
from paramserver.config.untrusted import parse_strict
from paramserver.errors import ParamserverError, StoreError, UnknownTable
from paramserver.scheduler.replicated.replica import RunReplica
from paramserver.scheduler.report import RunSummary
from paramserver.scheduler.serving.service import SchedulerService
from paramserver.spec.run import RunSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Handler
from paramserver.wire.messages.scheduler import WatchRun

log = logging.getLogger(__name__)


ConfigReader = Callable[[str], Awaitable[dict[str, object] | None]]
"""Fetches a run's configuration by name; returns None if the coordinator has none."""


class SchedulerHost:
    """Runs the scheduler of the current run, or a backup of it, as the cluster map dictates.

    Args:
        me: This peer.
        pool: Connections to other peers.
        view: The current cluster map.
        handlers: The peer's request handlers. The scheduler's are added while it runs here.
        config: Fetches a run's configuration from the coordinator.
        link_monitor: Notified when the successor in the run's chain is unreachable.
        timeout: Seconds after which a wait rechecks its condition.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        me: PeerId,
        pool: ConnectionPool,
        view: MapView,
        handlers: dict[type, Handler],
        config: ConfigReader,
        link_monitor: LinkMonitor,
        *,
        timeout: float,
        clock: Clock = time.monotonic,
    ) -> None:
        self._me = me
        self._clock = clock
        self._pool = pool
        self._view = view
        self._handlers = handlers
        self._read_config = config
        self._link_monitor = link_monitor
        self._timeout = timeout
        self._replica: RunReplica | None = None
        self._service: SchedulerService | None = None
        self._serving: tuple[str, int] | None = None
        self._last: Mapping[str, object] | None = None
        self._map = view.map
        self._removed: set[Member] = set()  # since this peer joined the run's chain
        self.task: asyncio.Task[None] | None = None
        """The task that runs this peer's scheduler replica, if it has one."""

    def reconcile(self, cluster_map: ClusterMap, group: asyncio.TaskGroup) -> None:
        """Start, reconfigure or stop this peer's replica to match a new map; tasks go in `group`."""
        removed = removed_members(self._map, cluster_map)
        self._map = cluster_map
        position = self._position(cluster_map)
        run = cluster_map.run if position is not None else None
        if cluster_map.run is not None and not self.is_primary(cluster_map):
            self._last = self._remote_status(cluster_map)
        target = (run.name, run.attempt) if run is not None else None
        replica = self._replica
        deposed = replica is not None and replica.is_primary and not self.is_primary(cluster_map)
        if target == self._serving and not deposed:
            self._removed.update(removed)
            if replica is not None and position is not None:
                replica.reconfigure(position)
            if self._service is not None:
                self._service.suspect(removed)
                self._service.update_map(cluster_map)
            return
        if self.task is not None:
            self.task.cancel()
            self.task = None
        self._serving = target
        self._removed.clear()
        if run is not None:
            self.task = group.create_task(self._run_replica(run), name=f"replica of {run.name}")

    def _position(self, cluster_map: ClusterMap) -> Position | None:
        """Return this peer's position in the run's chain, or None if it is not in the chain."""
        return position_in(cluster_map.chains_of_run[0], self._me) if cluster_map.run else None

    async def _run_replica(self, run: RunEntry) -> None:
        """Replicate a run until cancelled, and serve it once this peer is the primary."""
        while (spec := await self.spec(run)) is None:
            if not self._is_current(run):
                return
            # The coordinator has lost the run's configuration; the driver will publish it again.
            await asyncio.sleep(POLL_INTERVAL)
        position = self._position(self._view.map)
        if position is None:
            return
        replica = RunReplica(
            spec, position, self._pool, self._view, self._link_monitor, clock=self._clock
        )
        self._replica = replica
        self._handlers.update(replica.handlers)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(replica.replicate())
                failover = not replica.is_primary
                while not await replica.changes.until(lambda: replica.is_primary, self._timeout):
                    pass
                await self._serve(replica, failover=failover)
        finally:
            if self._replica is replica:
                self._replica = None
                for message in replica.handlers:
                    self._handlers.pop(message, None)

    async def _serve(self, replica: RunReplica, *, failover: bool) -> None:
        """Serve a run as its scheduler until cancelled."""
        service = SchedulerService(replica.replicated, self._pool, self._view, clock=self._clock)
        self._service = service
        self._handlers.update(service.handlers)
        unsubscribe = replica.changes.subscribe(service.apply_committed)
        log.debug("serving run %s as its scheduler", service.spec.name)
        try:
            if failover:
                await service.take_over(self._removed)
            await service.monitor_workers()
        finally:
            unsubscribe()
            if self._service is service:
                self._service = None
                self._last = {**service.describe(), "ended": time.time()}
                for message in service.handlers:
                    self._handlers.pop(message, None)

    def catch_up_status(self) -> CatchUpStatus | None:
        """Return the status of the joining replica that this peer is catching up, if any."""
        position = self._position(self._view.map)
        if position is None or position.successor is None or not position.successor_joining:
            return None
        replica = self._replica.replicated.replica if self._replica is not None else None
        caught_up = (
            replica is not None and replica.position == position and replica.successor_caught_up
        )
        return CatchUpStatus(position.successor, position.chain_version, None, caught_up)

    def is_primary(self, cluster_map: ClusterMap) -> bool:
        """Return True if the cluster map makes this peer the run's scheduler."""
        scheduler = cluster_map.scheduler()
        return scheduler is not None and scheduler.id == self._me

    async def spec(self, run: RunEntry) -> RunSpec | None:
        """Fetch the spec of a run in the cluster map, retrying until the coordinator responds.

        Returns:
            The spec, or None if the coordinator does not know this attempt of the run or the
            cluster map has switched to another run.
        """
        last_error = ""
        while self._is_current(run):
            try:
                config = await self._read_config(run.name)
                spec = read_spec(run.name, config) if config is not None else None
            except StoreError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    log.warning("cannot read the config of run %s, retrying: %s", run.name, error)
                await asyncio.sleep(POLL_INTERVAL)
                continue
            table = self._view.map.tables.get(run.table)
            if spec is not None and table is not None and table.spec != spec.table:
                await asyncio.sleep(POLL_INTERVAL)  # the leader is about to recreate the table
                continue
            return spec if spec is not None and spec.attempt == run.attempt else None
        return None

    def _is_current(self, target: RunEntry) -> bool:
        run = self._view.map.run
        return run is not None and (run.name, run.attempt) == (target.name, target.attempt)

    async def next_run(self, other_than: tuple[str, int] | None) -> RunEntry:
        """Wait for a run in the cluster map whose (name, attempt) differs from `other_than`."""

        def is_new() -> bool:
            run = self._view.map.run
            return run is not None and (run.name, run.attempt) != other_than

        while not await self._view.changes.until(is_new, self._timeout):
            pass
        run = self._view.map.run
        assert run is not None
        return run

    async def wait_for_end(self, name: str, attempt: int) -> None:
        """Wait until this attempt of the run is no longer in the cluster map."""

        def gone() -> bool:
            run = self._view.map.run
            return run is None or (run.name, run.attempt) != (name, attempt)

        while not await self._view.changes.until(gone, self._timeout):
            pass

    def address(self, name: str) -> str:
        """Return the address of a run's scheduler.

        Raises:
            UnknownTable: The run is not in the cluster map.
        """
        cluster_map = self._view.map
        scheduler = cluster_map.scheduler()
        if cluster_map.run is None or cluster_map.run.name != name or scheduler is None:
            raise UnknownTable(f"the cluster has no run {name!r} now")
        return scheduler.address

    async def fetch_summary(self) -> dict[str, object] | None:
        """Fetch the current run's `RunSummary` from its scheduler.

        Returns:
            The summary as a dict, or None if there is no run or no valid reply.
        """
        run = self._view.map.run
        if run is None:
            return None
        try:
            reply = await self._pool.request(
                self.address(run.name), WatchRun(run=run.name, after=-1), timeout=PROBE_TIMEOUT
            )
            return parse_strict(RunSummary, reply.state).model_dump()
        except ParamserverError as error:
            log.debug("cannot fetch the status of run %s: %s", run.name, error)
            return None

    def document(self) -> Mapping[str, object] | None:
        """Return the run's status if this peer serves it, else its name and its scheduler's name.

        Returns None if the cluster has no run.
        """
        if self._service is not None:
            return self._service.describe()
        return self._remote_status(self._view.map)

    def last_document(self) -> Mapping[str, object] | None:
        """Return the final `document` of the previous run, or None while a run is active."""
        return self._last if self._service is None and self._view.map.run is None else None

    def _remote_status(self, cluster_map: ClusterMap) -> dict[str, object] | None:
        scheduler = cluster_map.scheduler()
        if cluster_map.run is None or scheduler is None:
            return None
        return {"run": cluster_map.run.name, "at": scheduler.name}
