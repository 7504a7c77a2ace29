"""Tracks the cluster's runs on a peer, and hosts the scheduler replicas assigned to it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

from paramserver.base import POLL_INTERVAL, PROBE_TIMEOUT, ChainOwner, Clock, PeerId
from paramserver.cluster import (
    CatchUpStatus,
    ClusterMap,
    LinkMonitor,
    MapView,
    Position,
    RunEntry,
    position_in,
    read_spec,
    removed_members,
)
from paramserver.config import RunSpec
from paramserver.coordination import Member
from paramserver.errors import ParamserverError, StoreError, UnknownTable, Unsupported
from paramserver.rpc import ConnectionPool, Handler, HandlerResult, Request
from paramserver.scheduler.messages import SummarizeRun, WatchRun
from paramserver.scheduler.replicated.replica import RunReplica
from paramserver.scheduler.run_document import RunDocument
from paramserver.scheduler.serving.placement import report_spare_hosts
from paramserver.scheduler.serving.service import SchedulerService

log = logging.getLogger(__name__)


ConfigReader = Callable[[str], Awaitable[dict[str, object] | None]]
"""Fetches a run's configuration by name; returns None if the coordinator has none."""


@dataclass(slots=True)
class _HostedRun:
    """The scheduler replica that this peer hosts for one attempt of a run.

    Attributes:
        attempt: The run's attempt.
        task: Runs the replica.
        replica: The replica, once the run's spec is known.
        service: The scheduler, while this peer is the primary.
        removed: The members that left the map since this peer joined the run's chain.
    """

    attempt: int
    task: asyncio.Task[None] = field(init=False)
    replica: RunReplica | None = None
    service: SchedulerService | None = None
    removed: set[Member] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class EndedRun:
    """An attempt of a run that has left the cluster map.

    Attributes:
        entry: Its last entry in the map.
        scheduler: The peer that served it last.
        time: When it left, in Unix seconds.
        is_orphan: True if its driver was gone by then.
        document: Its final status, if this peer is that scheduler.
    """

    entry: RunEntry
    scheduler: Member
    time: float
    is_orphan: bool
    document: RunDocument | None = None

    def is_described_by(self, document: RunDocument) -> bool:
        """Return True if a status is that of this attempt."""
        return (document["run"], document["attempt"]) == (self.entry.name, self.entry.attempt)


@dataclass(eq=False, repr=False)
class SchedulerHost:
    """Runs the scheduler of each active run, or a backup of it, as the cluster map dictates.

    Args:
        me: This peer.
        pool: Connections to other peers.
        view: The current cluster map.
        handlers: The peer's request handlers. A scheduler's message types are added while it runs
            here, and dispatched by their ``run`` field.
        read_config: Fetches a run's configuration from the coordinator.
        link_monitor: Notified when the successor in a run's chain is unreachable.
        timeout: Seconds after which a wait rechecks its condition.
        clock: Returns monotonic seconds.
        address_of: Returns the address at which a worker can be probed, by name. That is empty if
            there is none, and None if the worker is no longer a member of the cluster.
        unreachable_from: Returns the names of the shards that a worker cannot connect to, by its name.
        leader_address: Returns the leader's address, or None while there is no leader.

    Attributes:
        ended: The run that has ended most recently, if any.
    """

    me: PeerId
    pool: ConnectionPool
    view: MapView
    handlers: dict[type, Handler]
    read_config: ConfigReader
    link_monitor: LinkMonitor
    _: KW_ONLY
    timeout: float
    clock: Clock = time.monotonic
    address_of: Callable[[str], str | None] = lambda _: ""
    unreachable_from: Callable[[str], Sequence[str]] = lambda _: ()
    leader_address: Callable[[], str | None] = lambda: None

    def __post_init__(self) -> None:
        self._hosted: dict[str, _HostedRun] = {}
        self._routes: dict[type, dict[str, Handler]] = {}  # by message type, then by run
        self.ended: EndedRun | None = None
        self._map = self.view.map

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """The tasks that run this peer's scheduler replicas."""
        return [hosted.task for hosted in self._hosted.values()]

    def reconcile(self, cluster_map: ClusterMap, group: asyncio.TaskGroup) -> None:
        """Start, reconfigure or stop this peer's scheduler replicas to match a new cluster map.

        The tasks of new replicas are created in `group`. The caller must already have stored
        `cluster_map` in this peer's cached `view`.
        """
        removed = removed_members(self._map, cluster_map)
        for run in self._map.runs.values():
            if not cluster_map.has_run(run.name, run.attempt):
                scheduler = self._map.scheduler_chain(run.name).members[0]
                is_orphan = run.driver is not None and self.address_of(run.driver[0]) is None
                self.ended = EndedRun(
                    run, scheduler, time.time(), is_orphan, self.document(run.name)
                )
        self._map = cluster_map
        for name, hosted in list(self._hosted.items()):
            position = self._position(name)
            replica = hosted.replica
            deposed = replica is not None and replica.is_primary and not self.is_primary(name)
            ended = not cluster_map.has_run(name, hosted.attempt)
            if position is None or deposed or ended:
                self._hosted.pop(name).task.cancel()
                self.link_monitor.forget(ChainOwner("run", name))
                continue
            # A shard that has given up its replicas on a spare host has not failed.
            failed = {m for m in removed if m.host not in cluster_map.runs[name].spare_hosts}
            hosted.removed.update(failed)
            if replica is not None:
                replica.reconfigure(position)
            if hosted.service is not None:
                hosted.service.suspect(failed)
        for name, run in cluster_map.runs.items():
            if name not in self._hosted and self._position(name) is not None:
                hosted = self._hosted[name] = _HostedRun(run.attempt)
                replicate = self._run_replica(run, hosted)
                hosted.task = group.create_task(replicate, name=f"replica of {name}")

    def _position(self, run: str) -> Position | None:
        """Return this peer's position in a run's chain, or None if it is not in the chain."""
        cluster_map = self.view.map
        if run not in cluster_map.runs:
            return None
        return position_in(cluster_map.scheduler_chain(run), self.me)

    async def _run_replica(self, run: RunEntry, hosted: _HostedRun) -> None:
        """Replicate a run until cancelled, and serve it once this peer is the primary."""
        while (spec := await self.spec(run)) is None:
            if not self.view.map.has_run(run.name, run.attempt):
                return
            # The coordinator has lost the run's configuration; the driver will publish it again.
            await asyncio.sleep(POLL_INTERVAL)
        position = self._position(run.name)
        if position is None:
            return
        hosted.replica = replica = RunReplica(
            spec, position, self.pool, self.view, self.link_monitor, clock=self.clock
        )
        with self._routing(run.name, replica.handlers):
            async with asyncio.TaskGroup() as group:
                group.create_task(replica.replicate())
                failover = not replica.is_primary
                while not await replica.changes.until(lambda: replica.is_primary, self.timeout):
                    pass
                group.create_task(
                    report_spare_hosts(
                        replica.replicated.run, self.me, self.pool, self.view, self.leader_address
                    )
                )
                await self._serve(hosted, replica, failover=failover)

    async def _serve(self, hosted: _HostedRun, replica: RunReplica, *, failover: bool) -> None:
        """Handle the requests of a run's workers, driver and operators until cancelled."""
        service = SchedulerService(
            replica.replicated,
            self.pool,
            self.view,
            clock=self.clock,
            address_of=self.address_of,
            unreachable_from=self.unreachable_from,
        )
        hosted.service = service
        unsubscribe = replica.changes.subscribe(service.apply_committed)
        log.debug("serving run %s as its scheduler", service.spec.name)
        try:
            with self._routing(service.spec.name, service.handlers):
                if failover:
                    await service.take_over(hosted.removed)
                await service.monitor_workers()
        finally:
            unsubscribe()

    @contextlib.contextmanager
    def _routing(self, run: str, handlers: Mapping[type, Handler]) -> Iterator[None]:
        """Route the requests that name ``run`` to ``handlers`` while the context is open."""
        for kind, handler in handlers.items():
            self._routes.setdefault(kind, {})[run] = handler
            self.handlers[kind] = self._dispatch
        try:
            yield
        finally:
            for kind, handler in handlers.items():
                routes = self._routes.get(kind, {})
                if routes.get(run) is handler:  # the next attempt may have taken the route
                    del routes[run]
                    if not routes:
                        del self._routes[kind], self.handlers[kind]

    def _dispatch(self, request: Request[Any]) -> HandlerResult:
        """Pass a request to the scheduler or the replica of the run that it names."""
        run = request.message.run
        if (handler := self._routes[type(request.message)].get(run)) is not None:
            return handler(request)
        if run in self.view.map.runs:
            raise Unsupported(f"peer {self.me.name} does not serve run {run!r}")
        raise UnknownTable(f"run {run!r:.100} not found on peer {self.me.name}")

    def served_documents(self) -> list[RunDocument]:
        """Return the status of each run whose scheduler this peer serves."""
        services = (hosted.service for hosted in self._hosted.values())
        return [service.describe() for service in services if service is not None]

    def catch_up_statuses(self) -> list[CatchUpStatus]:
        """Return the progress of each new scheduler replica to which this peer is copying its state."""
        statuses = []
        for name, hosted in self._hosted.items():
            position = self._position(name)
            if position is None or position.successor is None or not position.successor_joining:
                continue
            replica = hosted.replica.replicated.replica if hosted.replica is not None else None
            caught_up = (
                replica is not None and replica.position == position and replica.successor_caught_up
            )
            owner = ChainOwner("run", name)
            statuses.append(
                CatchUpStatus(position.successor, position.chain_version, owner, caught_up)
            )
        return statuses

    def is_primary(self, run: str) -> bool:
        """Return True if the cluster map makes this peer the primary of the scheduler of `run`."""
        scheduler = self.view.map.scheduler(run)
        return scheduler is not None and scheduler.id == self.me

    async def spec(self, run: RunEntry) -> RunSpec | None:
        """Fetch the spec of a run in the cluster map, retrying until the coordinator responds.

        Returns:
            The spec, or None if the coordinator does not know this attempt of the run or the
            cluster map has switched to another run.
        """
        last_error = ""
        while self.view.map.has_run(run.name, run.attempt):
            try:
                config = await self.read_config(run.name)
                spec = read_spec(run.name, config) if config is not None else None
            except StoreError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    log.warning("cannot read the config of run %s, retrying: %s", run.name, error)
                await asyncio.sleep(POLL_INTERVAL)
                continue
            if spec is not None and not self.view.map.has_tables_of(spec):
                await asyncio.sleep(POLL_INTERVAL)  # the leader is about to recreate the table
                continue
            return spec if spec is not None and spec.attempt == run.attempt else None
        return None

    async def spec_as[S: RunSpec](self, run: RunEntry, kind: type[S]) -> S | None:
        """Fetch a run's `spec` for a worker that computes only one ``kind``; None for the other."""
        spec = await self.spec(run)
        return spec if isinstance(spec, kind) else None

    def address(self, name: str) -> str:
        """Return the address of a run's scheduler.

        Raises:
            UnknownTable: The run is not in the cluster map.
        """
        scheduler = self.view.map.scheduler(name)
        if scheduler is None:
            raise UnknownTable(f"the cluster has no run {name!r} now")
        return scheduler.address

    async def is_finished(self, address: str, run: str) -> bool:
        """Ask the scheduler at ``address`` whether ``run`` has finished.

        Raises:
            ParamserverError: The scheduler did not reply in time, or does not serve the run.
        """
        request = WatchRun(run=run, after=-1)
        reply = await self.pool.request(address, request, timeout=PROBE_TIMEOUT)
        return bool(reply.state["phase"] == "finished")

    async def fetch_summary(self, run: str, after: int = 0) -> dict[str, object] | None:
        """Fetch a run's `RunSummary` from its scheduler, with the events that follow number ``after``.

        Returns:
            The summary as a dict, or None if the run is not active or there is no valid reply.
        """
        try:
            request = SummarizeRun(run, after)
            return vars(await self.pool.request(self.address(run), request, timeout=PROBE_TIMEOUT))
        except ParamserverError as error:
            log.debug("cannot fetch the status of run %s: %s", run, error)
            return None

    def document(self, name: str | None = None) -> RunDocument | None:
        """Return the status of a run whose scheduler this peer serves; by default of any such run."""
        for served, hosted in self._hosted.items():
            if hosted.service is not None and name in (None, served):
                return hosted.service.describe()
        return None
