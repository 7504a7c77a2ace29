"""Request routing, and the handlers that every peer provides."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import paramserver.cluster
from paramserver.base import LONG_POLL_FRACTION, PeerId
from paramserver.cluster import RESTORE_PENDING, MapView, join_spec
from paramserver.cluster.messages import (
    AwaitRestore,
    CreateTable,
    DropTable,
    GetMap,
    GetMapReply,
    PeerHealth,
    Probe,
    ProbeReply,
    SetSpareHosts,
    TablesChanged,
)
from paramserver.coordination import Coordinator
from paramserver.errors import NotReady, Unsupported
from paramserver.monitor import RequestMeter
from paramserver.peer.authorization import authorize
from paramserver.rpc import (
    ConnectionPool,
    Done,
    Handler,
    HandlerResult,
    Request,
    Response,
    collect_handlers,
    handles,
)
from paramserver.shard.replication.messages import ReportCaughtUp, ReportUnreachable

if TYPE_CHECKING:
    from paramserver.checkpoint import Restorer
    from paramserver.cluster import Leader


@dataclass(eq=False, repr=False)
class RequestRouter:
    """Dispatches requests by message type, and serves probes, map requests and leader requests.

    Attributes:
        me: This peer.
        roles: The names of its roles.
        view: The cluster map.
        pool: Connections to other peers.
        health: Returns this peer's health, which a reply to a probe includes.
        timeout: The cluster's request timeout, in seconds.
        has_storage: True if this peer has the cluster's durable storage.
        coordinator: The coordinator client; None until the peer has joined.
        leader: The leader service; None unless this peer is a running candidate.
        restorer: Restores durable tables; None unless this peer is a running candidate.
        handlers: The handler for each message type. Other components add theirs.
        meter: Times the requests that have a handler.
    """

    me: PeerId
    roles: Sequence[str]
    view: MapView
    pool: ConnectionPool
    health: Callable[[], PeerHealth]
    timeout: float
    has_storage: bool
    coordinator: Coordinator | None = None
    leader: Leader | None = None
    restorer: Restorer | None = None

    def __post_init__(self) -> None:
        self.meter = RequestMeter()
        self.handlers: dict[type, Handler] = collect_handlers(self)
        self.add(dict.fromkeys((CreateTable, DropTable), self._change_tables))

    def add(self, handlers: Mapping[type, Handler]) -> None:
        """Register another component's handlers."""
        self.handlers.update(handlers)

    def dispatch(self, request: Request[object]) -> HandlerResult:
        """Call the handler for a request.

        Raises:
            PermissionDenied: The sender's credential does not permit the request.
            Unsupported: This peer has no handler for the message type.
        """
        authorize(request.connection.remote.grant, request.message, self.view.map)
        handler = self.handlers.get(type(request.message))
        if handler is None:
            raise Unsupported(
                f"peer {self.me.name} (roles: {', '.join(self.roles) or 'none'}) does not serve "
                f"{type(request.message).__name__}"
            )
        self.meter.start(request)
        return handler(request)

    @handles(Probe)
    def _probe(self, request: Request[Probe]) -> Response:
        return Response(ProbeReply(*self.me, self.view.map.version, self.health()))

    @handles(GetMap)
    async def _get_map(self, request: Request[GetMap]) -> Response:
        """Answer a long poll for a cluster map that is newer than the caller's."""
        message = request.message

        def may_be_newer() -> bool:
            timeline, revision = self.view.map.version
            if timeline != message.after.timeline:
                return revision > 0  # the revisions of different timelines cannot be compared
            return revision > message.after.revision

        wait = min(message.wait, LONG_POLL_FRACTION * self.timeout)
        newer = await self.view.changes.until(may_be_newer, wait)
        if newer and wait:  # a new map wakes all long polls at once
            request.require_room()
        return Response(GetMapReply(document=self.view.map.dump() if newer else None))

    @handles(AwaitRestore)
    def _await_restore(self, request: Request[AwaitRestore]) -> Response:
        members = self.coordinator.members.current.values() if self.coordinator else ()
        if not self.view.map.restored and (self.has_storage or any(m.storage for m in members)):
            raise NotReady(RESTORE_PENDING)
        has_restarted = self.view.map.cluster_id is not None and not self.view.map.founded
        if has_restarted and self.leader is not None and self.leader.awaits_rejoin:
            raise NotReady("the coordinator has just restarted, and waits for its shards: retry")
        return Response(TablesChanged(self.view.map.version))

    @handles(ReportCaughtUp)
    async def _report_caught_up(self, request: Request[ReportCaughtUp]) -> Response:
        message = request.message
        leader = self._require_leader()
        await leader.finish_catch_up(*_link_of(message), message.chain_version, message.owners)
        return Response(Done())

    @handles(ReportUnreachable)
    async def _report_unreachable(self, request: Request[ReportUnreachable]) -> Response:
        message = request.message
        leader = self._require_leader()
        chains = message.revision, message.owners
        await leader.remove_unreachable(*_link_of(message), *chains, snapshots=message.snapshots)
        return Response(Done())

    @handles(SetSpareHosts)
    async def _set_spare_hosts(self, request: Request[SetSpareHosts]) -> Response:
        version = await self._require_leader().set_spare_hosts(request.message)
        return Response(TablesChanged(version))

    def _require_leader(self) -> paramserver.cluster.Leader:
        if self.leader is None:
            raise NotReady(f"peer {self.me.name} is not the cluster leader")
        return self.leader

    async def _change_tables(self, request: Request[CreateTable] | Request[DropTable]) -> Response:
        """Create or drop a table if this peer is the leader, otherwise forward the request.

        A request is forwarded only once; otherwise two peers that each consider the other the
        leader would bounce it forever.
        """
        message = request.message
        name = message.name
        layout = bytes(request.body)
        spec = join_spec(name, message.spec, layout) if isinstance(message, CreateTable) else None
        if self.leader is not None and self.leader.leads:
            if isinstance(message, DropTable):
                assert self.restorer is not None
                if not (await self.leader.read_view()).map.has_seen(message.changed):
                    raise NotReady(
                        f"the shards of table {name!r} have not rejoined the coordinator"
                    )
                await self.restorer.drop_checkpoints(name, message.attempt)
                version = await self.leader.drop_table(name, message.attempt)
            else:
                assert spec is not None
                version = await self.leader.create_table(message, spec)
            return Response(TablesChanged(version))
        if self.coordinator is None:
            raise NotReady(f"peer {self.me.name} has not joined its coordinator yet")
        if (refusal := self.coordinator.refusal) is not None:
            raise NotReady(
                f"peer {self.me.name} cannot create or drop tables: it is refused, because {refusal}"
            )
        leader = self.coordinator.leader()
        forwarded = request.connection.remote.kind != "client"
        if leader is None or leader.name == self.me.name or forwarded:
            raise NotReady("the cluster currently has no leader: retry shortly")
        timeout = LONG_POLL_FRACTION * self.timeout
        body = [layout] if layout else []
        return Response(await self.pool.request(leader.address, message, body, timeout=timeout))


def _link_of(report: ReportCaughtUp | ReportUnreachable) -> tuple[PeerId, PeerId]:
    """Return the replica that sent a report, and its successor in the chain."""
    sender = PeerId(report.sender, report.sender_incarnation)
    return sender, PeerId(report.successor, report.successor_incarnation)
