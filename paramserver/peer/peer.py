"""The lifecycle of a peer, which builds its components, starts them in order, and shuts them down."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import partial
from typing import Any

import paramserver.checkpoint
import paramserver.cluster
import paramserver.coordination
import paramserver.shard
from paramserver.base import (
    LONG_POLL_FRACTION,
    RECONNECT_BACKOFF_FRACTION,
    REJOIN_GRACE,
    STORE_CONNECT_TIMEOUT_FRACTION,
    Clock,
    PeerId,
    RootCauseTaskGroup,
)
from paramserver.checkpoint import (
    Directory,
    coordinator_directory,
    keep_map_saved,
    read_saved_map,
    write_saved_map,
)
from paramserver.cluster import (
    WILDCARDS,
    ClusterMap,
    LinkMonitor,
    LocalMap,
    MapView,
    StoredMap,
    advertised_host,
    find_default_storage,
    initial_map,
    register,
    removed_members,
    verify_membership,
)
from paramserver.config import (
    ClusterSecret,
    PeerConfig,
    StatusTokens,
    WorkerScope,
    is_loopback,
    is_tunneled,
    join_address,
    read_status_tokens,
)
from paramserver.coordination import CoordinationStore, Coordinator, MemberInfo, open_store
from paramserver.errors import (
    ConfigurationError,
    NotReady,
    OutcomeUnknown,
    SessionExpired,
    StorageFailed,
    Unavailable,
    Unsupported,
)
from paramserver.files import FileServer
from paramserver.monitor import (
    DialBackService,
    HealthMonitor,
    InterfaceCounters,
    LinkMeter,
    MembershipLog,
    RunFacts,
    StatusBuilder,
    StatusServer,
    StatusServerFactory,
    send_bytes,
    send_fingerprints,
)
from paramserver.monitor.doctor.messages import BytesRequest, GetFingerprints
from paramserver.operating_system import interface_bytes
from paramserver.peer.broken_links import follow_schedulers_maps, report_broken_links
from paramserver.peer.drain import Drain
from paramserver.peer.limits import default_shard_memory, raise_open_file_limit
from paramserver.peer.map_exchange import MapExchange
from paramserver.peer.neighbors import locate_neighbor
from paramserver.peer.requests import RequestRouter
from paramserver.rpc import (
    GATEWAY_KIND,
    ConnectionPool,
    DialMonitor,
    Gateway,
    Identity,
    Listener,
    LoopbackChannel,
    Network,
    ReceiveBudget,
    TcpNetwork,
    collect_handlers,
    idle_timeout_for,
    is_local,
)
from paramserver.scheduler import SchedulerHost
from paramserver.shard import Reducer, RowMemory, SliceStore
from paramserver.training import BlobRelay, Role
from paramserver.training.blobs.messages import RELAY_STORE
from paramserver_kernels.engine.interface import OptimizerBackend

log = logging.getLogger(__name__)

CLOSE_TIMEOUT = 1.0
"""Seconds to wait for the server's connections to close."""


class Peer:
    """One process of a cluster. Start it with `running`.

    Args:
        config: The peer's configuration.
        me: Its name and incarnation.
        secret: The cluster's shared secret.
        shard: True if the peer stores slices.
        role: An additional role, such as the worker.
        join: ``host:port`` of the peer that hosts the coordinator. If None, the peer uses the
            configured ZooKeeper or, without one, hosts the embedded coordinator.
        candidate: False for peers that should not be the leader, such as launchers and drivers.
        waits_for_coordinator: True if the peer may have been started before its coordinator. It then
            tries to connect for ``cluster.recovery_timeout``, if that exceeds ``cluster.timeout``.
        open_optimizer_device: Opens the device that applies updates; required for a shard.
        network: The transport; TCP by default.
        interfaces: Reads the counters of this machine's network interfaces.
        clock: Returns monotonic seconds.
        open_page: Creates the status server; HTTP by default.
        storage: The cluster's durable storage, from
            `paramserver.checkpoint.storage.identity.open_storage`.
        state: A folder of this machine in which an embedded coordinator saves its cluster's ID and map.
        default_storage: The root of the default storage that this peer provides to its cluster.
        adopts_storage: True for a shard without ``storage`` that takes the default storage of the peer
            at ``join``, if that is on loopback.

    Raises:
        ValueError: ``shard`` is set without ``open_optimizer_device``.
        ConfigurationError: ``shard`` is set for a peer behind a tunnel.
    """

    def __init__(
        self,
        config: PeerConfig,
        me: PeerId,
        secret: ClusterSecret,
        *,
        shard: bool = False,
        role: Role | None = None,
        join: str | None = None,
        candidate: bool = True,
        waits_for_coordinator: bool = False,
        open_optimizer_device: Callable[[], OptimizerBackend] | None = None,
        network: Network | None = None,
        interfaces: InterfaceCounters = interface_bytes,
        clock: Clock = time.monotonic,
        open_page: StatusServerFactory = StatusServer,
        storage: Directory | None = None,
        state: Directory | None = None,
        default_storage: str | None = None,
        adopts_storage: bool = False,
    ) -> None:
        self.default_storage = default_storage
        self._adopts_storage = adopts_storage
        self._state = state
        self._own_state: Directory | None = None
        self.storage = storage
        self.config = config
        self.me = me
        self.view = MapView()
        self.maps = LocalMap(self.view)
        self.join = join
        tunneled = is_tunneled(config.cluster.advertise_host or "")
        if tunneled and shard:
            raise ConfigurationError(f"{me.name} is behind a tunnel, so it cannot be a shard")
        self._candidate = candidate and not tunneled
        self._clock = clock
        self._open_page = open_page
        self._role = role
        self._secret = secret
        self._timeout = timeout = config.cluster.timeout
        patience = config.cluster.recovery_timeout if waits_for_coordinator else 0.0
        self._join_timeout = max(timeout, patience)
        self._hosts_coordinator = join is None and config.cluster.zookeeper.address is None
        is_gateway = self._hosts_coordinator and not candidate  # a driver with its own cluster
        self._identity = Identity(
            config.cluster.name, me.name, me.incarnation, GATEWAY_KIND if is_gateway else "peer"
        )
        self._coordinator: Coordinator | None = None
        self._listener: Listener | None = None
        self._drain: Drain | None = None
        self.roles = (*(("shard",) if shard else ()), *((role.name,) if role is not None else ()))
        """The names of this peer's roles; empty if it is a driver, or only a candidate."""
        self._network = network or TcpNetwork(
            self._identity,
            secret,
            config.cluster.tls,
            idle_timeout=idle_timeout_for(timeout),
            gateway=Gateway(secret, self._locate_neighbor, timeout) if is_gateway else None,
            # A worker that only accepts no connections still makes its own directly.
            tunnel=join if tunneled and join and is_local(join) else None,
        )
        self._dials = dials = DialMonitor(self._network, clock, config.cluster.failure_timeout)
        self.pool = ConnectionPool(dials)
        self._probe_pool = ConnectionPool(dials)  # probes bypass all other traffic
        self.blob_pool = ConnectionPool(dials)  # no other traffic queues behind blobs
        self._status_pool = ConnectionPool(self._network)
        self.requests = RequestRouter(
            me,
            self.roles,
            self.view,
            self.pool,
            lambda: self.health.own,
            timeout,
            storage is not None,
        )
        self.handlers = self.requests.handlers
        self.files = FileServer()
        self.requests.add(self.files.handlers)
        self.requests.add(DialBackService(self._network).handlers)
        self.requests.add({BytesRequest: send_bytes})
        self._shard_memory = config.cluster.shard_memory or default_shard_memory()
        self.store = SliceStore(RowMemory(me.name, self._shard_memory))
        monitor = LinkMonitor(clock, config.cluster.failure_timeout)
        self._applier: paramserver.shard.Applier | None = None
        self.shard: paramserver.shard.Shard | None = None
        self._replicator: paramserver.shard.Replicator | None = None
        self._checkpoints: paramserver.checkpoint.CheckpointService | None = None
        self._reducer = Reducer(me, self.pool, memory=self._shard_memory, timeout=timeout)
        self.requests.add(collect_handlers(self._reducer))
        if shard:
            if open_optimizer_device is None:
                raise ValueError("shard=True requires open_optimizer_device")
            self._applier = paramserver.shard.Applier(open_optimizer_device)
            self._reducer.find_runner = self._applier.inline_codec_runner
            self.shard = paramserver.shard.Shard(
                me, self._applier, self.store, wait=LONG_POLL_FRACTION * timeout
            )
            self.requests.add(self.shard.handlers)
            self._replicator = paramserver.shard.Replicator(
                me,
                self.store,
                self._applier,
                self.pool,
                self.view,
                self._leader_while_connected,
                timeout=timeout,
                run_catch_up=lambda: self.runs.catch_up_statuses(),
                monitor=monitor,
                clock=clock,
            )
            self.requests.add(self._replicator.handlers)
            self._checkpoints = paramserver.checkpoint.CheckpointService(
                me,
                storage,
                self.store,
                self._applier,
                self.pool,
                self.view,
                self._leader_address,
                config.cluster,
            )
            self.requests.add(self._checkpoints.handlers)
            relay = BlobRelay(self.view, wait=LONG_POLL_FRACTION * timeout)
            self.requests.add(relay.handlers)
            self.files.stores[RELAY_STORE] = relay
        self.runs = SchedulerHost(
            me,
            self.pool,
            self.view,
            self.requests.handlers,
            lambda run: self.coordinator.records.get_config(run),
            monitor,
            timeout=timeout,
            clock=clock,
            address_of=self._address_of,
            unreachable_from=self._unreachable_from,
            leader_address=self._leader_address,
        )
        self._link_meter = LinkMeter(self._network, self.pool, self.view, interfaces, clock)
        has_replicas = "replicas" in config.cluster.model_fields_set
        self.health: HealthMonitor = HealthMonitor(
            me,
            self.view,
            self.store,
            self.runs,
            dials.unreachable,
            self._link_meter.usage,
            clock,
            # A cluster with an embedded coordinator depends on one machine anyway.
            accepts_few_shards=self._hosts_coordinator and not (candidate and has_replicas),
            replicas=config.cluster.replicas if self._candidate or has_replicas else None,
        )
        self.membership = MembershipLog(me.name, config.cluster.session_timeout, clock)
        counters = self._replicator.counters if self._replicator is not None else None
        self._status = StatusBuilder(
            self, role, self._network.traffic, self.requests.meter, counters, self._status_pool
        )
        self.requests.add(self._status.handlers)
        self.address = ""
        self.status_address = ""
        self.status_tokens: StatusTokens | None = None
        """Lists the tokens that the status page accepts; None if it requires none."""
        if config.status.require_token or not is_loopback(config.status.host):
            configured = read_status_tokens(config.status, secret)
            random = secrets.token_hex(16)
            self.status_tokens = lambda: configured() or [random]

    def __repr__(self) -> str:
        return f"<Peer {self.me} at {self.address or 'no address yet'}, roles {self.roles}>"

    @property
    def coordinator(self) -> Coordinator:
        """The coordinator client. Raises `NotReady` before the peer is running."""
        if self._coordinator is None:
            raise NotReady(f"peer {self.me.name} has not joined its coordinator yet")
        return self._coordinator

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Peer]:
        """Run the peer for the duration of the context; a component's failure is raised from it."""
        async with contextlib.AsyncExitStack() as stack:
            await self._prepare(stack)
            async with RootCauseTaskGroup() as group:
                tasks = [group.create_task(service) for service in self._services(group)]
                try:
                    await self._join_members()
                except (Unavailable, OutcomeUnknown, SessionExpired) as error:
                    raise NotReady(f"cannot join the cluster: {error}") from error
                try:
                    yield self
                finally:
                    for task in [*tasks, *self.runs.tasks]:
                        task.cancel()

    def show_run(self, facts: Callable[[], RunFacts]) -> None:
        """Add the run that this process drives to the status document, as ``facts`` describes it."""
        self._status.driven_run = facts

    async def drain(self) -> None:
        """Prepare for a graceful shutdown; see `Drain`."""
        assert self._drain is not None
        await self._drain.run()

    async def _prepare(self, stack: contextlib.AsyncExitStack) -> None:
        """Open this peer's device, start listening, and then join the cluster.

        In this order, the peer can serve requests as soon as other peers can see it.
        """
        raise_open_file_limit()
        for pool in (self.pool, self._probe_pool, self.blob_pool, self._status_pool):
            stack.push_async_callback(pool.close)
        stack.push_async_callback(self._reducer.close)
        if self._applier is not None:
            if self.storage is not None:
                await asyncio.get_running_loop().run_in_executor(None, self.storage.check)
            await self._applier.prepare()
        if self._role is not None:
            await self._role.prepare()
        embedded: paramserver.coordination.EmbeddedStore | None = None
        if self._hosts_coordinator:
            timeout = self.config.cluster.session_timeout
            embedded = paramserver.coordination.EmbeddedStore(
                session_timeout=timeout, clock=self._clock
            )
            self.requests.add(embedded.service.handlers)
            stack.push_async_callback(embedded.close)
        await self._listen(stack)
        await self._join_coordinator(stack, embedded)
        if self._adopts_storage and self.join and is_local(self.join):
            await self._adopt_storage(self.join)

    async def _adopt_storage(self, join: str) -> None:
        """Make the default storage of the peer at ``join``, if it has one, that of this shard."""
        root = await find_default_storage(join, self.coordinator.members, self.pool, self._timeout)
        if root is not None and self._checkpoints is not None:
            open_storage = paramserver.checkpoint.open_storage
            storage = await asyncio.to_thread(open_storage, self.config.cluster, root)
            assert storage is not None
            await asyncio.to_thread(storage.check)
            self.storage = storage
            self.default_storage = root
            self.requests.has_storage = True
            self._checkpoints.use_storage(storage)

    async def _listen(self, stack: contextlib.AsyncExitStack) -> None:
        """Start the peer listener and the status server."""
        cluster = self.config.cluster
        status = self.config.status
        dispatch = self.requests.dispatch
        budget = ReceiveBudget()
        host = await advertised_host(cluster, self.join)
        bound, self._listener = await self._network.listen(
            cluster.host, cluster.port, dispatch, budget
        )
        stack.push_async_callback(self._listener.close, CLOSE_TIMEOUT)
        fingerprints = partial(send_fingerprints, secret=self._secret, listener=self._listener)
        self.requests.add({GetFingerprints: fingerprints})
        port = cluster.advertise_port or int(bound.rpartition(":")[2])
        is_as_bound = host == cluster.host and cluster.advertise_port is None
        self.address = bound if is_as_bound else join_address(host, port)
        # An advertised address may point to a proxy, which a Unix socket would bypass.
        if cluster.host in WILDCARDS or self.address == bound:
            await self._listener.announce(self.address)
        self.pool.add(self.address, LoopbackChannel(self._identity, dispatch, budget))
        server = self._open_page(self._status.document, self._status.ready, self._status.gather)
        advertised = None if is_loopback(host) else host
        self.status_address = await server.start(
            status.host, status.port, advertised, self.status_tokens
        )
        stack.push_async_callback(server.close)

    async def _join_coordinator(
        self,
        stack: contextlib.AsyncExitStack,
        embedded: paramserver.coordination.EmbeddedStore | None,
    ) -> None:
        cluster = self.config.cluster
        store: CoordinationStore | None = embedded
        if store is None:
            try:
                store = await open_store(
                    cluster, self.join, self._network, timeout=self._join_timeout, clock=self._clock
                )
            except Unsupported as error:
                name = (await self.pool.connection(str(self.join), self._timeout)).remote.name
                raise NotReady(
                    f"{self.join} leads to {'this peer itself' if name == self.me.name else name}, "
                    "which hosts no coordinator: --join the IP address of the peer that hosts it"
                ) from error
        self._coordinator = Coordinator(store, cluster=cluster.name, generation=cluster.generation)
        self._status.coordinator = self._coordinator
        stack.push_async_callback(self._coordinator.close)
        if embedded is not None:
            if (saved := await self._read_saved_map()) is not None:
                await self._coordinator.records.put_saved_map(saved.dump())
            await self._coordinator.records.create_map(initial_map(saved).dump())

    async def _read_saved_map(self) -> ClusterMap | None:
        """Return the map that an earlier coordinator has left in the storage or on this disk."""
        cluster = self.config.cluster
        copies = []
        if self._state is not None and cluster.port:
            self._own_state = coordinator_directory(self._state, cluster.name, self.address)
        for directory in filter(None, (self.storage, self._own_state)):
            try:
                copies.append(await asyncio.to_thread(read_saved_map, directory))
            except StorageFailed as error:
                log.warning("cannot read the cluster's ID: %s", error)
        return next(filter(None, copies), None)

    @property
    def _rejoin_grace(self) -> float:
        """The seconds for which the leader waits for peers to rejoin after the coordinator restarts.

        The value is 0 unless this peer is a candidate that hosts the coordinator on a fixed port,
        because only then can the peers of an earlier coordinator find this one.
        """
        if not self._hosts_coordinator or not self._candidate or not self.config.cluster.port:
            return 0.0
        slowest = STORE_CONNECT_TIMEOUT_FRACTION + RECONNECT_BACKOFF_FRACTION
        return max(REJOIN_GRACE, slowest * self.config.cluster.session_timeout)

    def _services(self, group: asyncio.TaskGroup) -> Iterator[Coroutine[Any, Any, None]]:
        """Build the components that need the coordinator, and yield the peer's background loops."""
        coordinator = self.coordinator
        adopt = partial(self._adopt_map, group)
        stored = StoredMap(coordinator.records, self.view, self.me)
        coordinator.refuse_sessions(stored.refusal)
        self.requests.coordinator = coordinator
        yield coordinator.run(candidate=self._candidate)
        yield self._follow_map(stored, group)
        yield self.health.run(coordinator)
        yield self._link_meter.run(coordinator)
        if self._own_state is not None:
            write = partial(write_saved_map, self._own_state)
            yield keep_map_saved(self.view, lambda saved: asyncio.to_thread(write, saved))
        yield report_broken_links(coordinator, self._dials, self.config.cluster.failure_timeout)
        if self._candidate:
            yield from self._candidate_services(stored)
            yield self._status.log_summaries()
        elif self._hosts_coordinator:
            yield self._lead_without_shards(stored)
        maps = MapExchange(self.me, self.view, self.pool, coordinator, adopt, self._timeout)
        self._drain = Drain(
            self.me,
            self._role,
            self.view,
            self.runs,
            self.pool,
            coordinator,
            maps,
            recovery_timeout=self.config.cluster.recovery_timeout,
            hosts_coordinator=self._hosts_coordinator,
            durable=self._checkpoints if self.storage is not None else None,
        )
        self.requests.add(collect_handlers(self._drain))
        yield self._drain.serve()
        yield from (one.run() for one in (self._applier, self._replicator) if one is not None)
        if self._replicator is not None:
            self.health.sources.append(self._replicator.problems)
        if self._checkpoints is not None:
            self.requests.add(collect_handlers(maps))
            self.health.sources.append(self._checkpoints.problems)
            yield self._checkpoints.run()
        if self._role is not None:
            yield follow_schedulers_maps(coordinator, self.view, self.pool, adopt)
            yield self._role.run(self)

    def _candidate_services(self, stored: StoredMap) -> Iterator[Coroutine[Any, Any, None]]:
        """Yield the additional background loops of a peer that may become the leader."""
        coordinator = self.coordinator
        cluster = self.config.cluster
        hosts = self._hosts_coordinator
        detector = paramserver.cluster.FailureDetector(
            coordinator,
            self._probe_pool,
            self.view,
            self.me,
            cluster.timeout,
            failure_timeout=cluster.failure_timeout,
            hosts_coordinator=hosts,
        )
        leader = paramserver.cluster.Leader(
            coordinator,
            self.pool,
            self.view,
            stored,
            detector,
            is_finished=self.runs.is_finished,
            replicas=cluster.replicas,
            has_explicit_replicas="replicas" in cluster.model_fields_set,
            row_bytes=self.health.row_bytes,
            recovery_timeout=cluster.recovery_timeout,
            rejoin_grace=self._rejoin_grace,
            clock=self._clock,
        )
        coordinator.changes.subscribe(leader.wake)
        restorer = paramserver.checkpoint.Restorer(
            leader, coordinator, self.pool, self.view, cluster
        )
        detector.changes.subscribe(leader.wake)
        coordinator.changes.subscribe(detector.wake)
        self.health.sources.append(restorer.problems)
        self.requests.leader = leader
        self.requests.restorer = restorer
        self.requests.add(restorer.handlers)
        yield from (leader.run(), restorer.run())
        yield detector.run()
        yield self.health.publish(coordinator, leader, detector)

    async def _lead_without_shards(self, stored: StoredMap) -> None:
        """Enter a driver in the election of its own cluster, once a script has lost all shards.

        The script's workers can go on with the driver as their reducer, but only a leader can write
        that into the map. The workers are no candidates, because a script may block its process.
        """
        coordinator = self.coordinator

        def is_needed() -> bool:
            members = coordinator.members.current.values()
            has_shard = any("shard" in member.roles for member in members)
            return not has_shard and any(run.script for run in self.view.map.runs.values())

        while not await coordinator.changes.until(is_needed, self._timeout):
            pass
        assert coordinator.members.own_info is not None
        coordinator.election.join(coordinator.members.own_info)
        async with asyncio.TaskGroup() as group:
            for service in self._candidate_services(stored):
                group.create_task(service)

    async def _join_members(self) -> None:
        members = self.coordinator.members
        await verify_membership(self.me, members, self.pool, join=self.join, timeout=self._timeout)
        scope = self._role.scope if self._role is not None else WorkerScope(task="")
        info = MemberInfo(
            name=self.me.name,
            incarnation=self.me.incarnation,
            roles=self.roles,
            address=self.address,
            status=self.status_address,
            device=self._role.device if self._role is not None else "",
            driver=not self._candidate and not self.roles,
            task=scope.task,
            run=scope.run,
            memory=self._shard_memory if self.shard is not None else None,
            storage=self.storage.identity if self.storage and self._checkpoints else None,
            default_storage=self.default_storage,
            placement_group=self.config.cluster.placement_group,
        )
        await register(info, members, session_timeout=self.coordinator.session.timeout)

    async def _follow_map(self, stored: StoredMap, group: asyncio.TaskGroup) -> None:
        """Watch the coordinator, and apply each newer cluster map to this peer's components."""
        async for document in self.coordinator.records.watch_map():
            if (cluster_map := stored.read_if_newer(document)) is not None:
                self._apply_map(group, cluster_map)
            elif stored.refusal(document) is not None:
                await self.coordinator.end_session()

    def _adopt_map(self, group: asyncio.TaskGroup, cluster_map: ClusterMap) -> None:
        """Apply a map that came from another peer, if it descends from this peer's map."""
        held = self.view.map
        if cluster_map.version != held.version and cluster_map.has_seen(held.version):
            self._apply_map(group, cluster_map)

    def _apply_map(self, group: asyncio.TaskGroup, cluster_map: ClusterMap) -> None:
        if self.shard is not None and self._replicator is not None:
            self.shard.apply_map(cluster_map)
            self._replicator.apply_map(cluster_map)
        self._reducer.apply_map(cluster_map)
        for member in removed_members(self.view.map, cluster_map):
            if member.id != self.me:  # fail its requests, so that they are rerouted
                group.create_task(self.pool.drop(member.address))
        self.view.update(cluster_map)
        self.runs.reconcile(cluster_map, group)

    async def _locate_neighbor(self, address: str) -> str | None:
        if self._coordinator is None:
            return None
        return await locate_neighbor(address, self._coordinator, self.pool, self.config.cluster)

    def _address_of(self, name: str) -> str | None:
        """Return a member's address, or "" if it is tunneled or may be another machine's loopback."""
        member = self.coordinator.members.current.get(name)
        if member is None:
            return None
        if is_tunneled(member.host):
            return ""
        return "" if is_local(member.address) and not is_local(self.address) else member.address

    def _unreachable_from(self, name: str) -> tuple[str, ...]:
        member = self.coordinator.members.current.get(name)
        return member.unreachable if member is not None else ()

    def _leader_address(self) -> str | None:
        leader = self.coordinator.leader()
        return leader.address if leader is not None else None

    def _leader_while_connected(self) -> str | None:
        """Return the leader's address, or None while this peer cannot receive new cluster maps.

        If such a peer had its successor removed, it would be the last replica of its chain, and would
        never learn that it must copy its slices to another.
        """
        return self._leader_address() if self.coordinator.state == "connected" else None
