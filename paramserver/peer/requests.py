"""Request routing, and the handlers that every peer provides."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from paramserver.base.identity import PeerId
from paramserver.base.timing import LONG_POLL_FRACTION
from paramserver.checkpoint.tables.restorer import Restorer
from paramserver.cluster.coordination.coordinator import Coordinator
from paramserver.cluster.leader.durable import RESTORE_PENDING
from paramserver.cluster.leader.service import Leader
from paramserver.cluster.map_view import MapView
from paramserver.cluster.messages import (
    AwaitRestore,
    CreateTable,
    DropTable,
    GetMap,
    GetMapReply,
    PeerHealth,
    Probe,
    ProbeReply,
    TablesChanged,
)
from paramserver.config.spec.table import parse_table_spec
from paramserver.errors import NotReady, Unsupported
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.requests import (
    Handler,
    HandlerResult,
    Request,
    Response,
    collect_handlers,
    handles,
)
from paramserver.shard.replication.messages import (
    ReportCaughtUp,
    ReportCaughtUpReply,
    ReportUnreachable,
    ReportUnreachableReply,
)


class RequestRouter:
    """Dispatches requests by message type, and serves probes, map requests and leader requests.

    Attributes:
        handlers: The handler for each message type. Other components add theirs.
    """

    def __init__(
        self,
        me: PeerId,
        roles: Sequence[str],
        view: MapView,
        pool: ConnectionPool,
        health: Callable[[], PeerHealth],
        *,
        timeout: float,
        has_storage: bool = False,
    ) -> None:
        self._has_storage = has_storage
        self._restorer: Restorer | None = None
        self._me = me
        self._roles = roles
        self._view = view
        self._pool = pool
        self._health = health
        self._timeout = timeout
        self._coordinator: Coordinator | None = None
        self._leader: Leader | None = None
        self.handlers: dict[type, Handler] = collect_handlers(self)

    def add(self, handlers: Mapping[type, Handler]) -> None:
        """Register another component's handlers."""
        self.handlers.update(handlers)

    def attach(
        self, coordinator: Coordinator, leader: Leader | None, restorer: Restorer | None
    ) -> None:
        """Enable the handlers that need the coordinator; only candidates have the other two."""
        self._coordinator, self._leader, self._restorer = coordinator, leader, restorer
        self.add(restorer.handlers if restorer is not None else {})

    def dispatch(self, request: Request[object]) -> HandlerResult:
        """Call the handler for a request.

        Raises:
            Unsupported: This peer has no handler for the message type.
        """
        handler = self.handlers.get(type(request.message))
        if handler is None:
            raise Unsupported(
                f"peer {self._me.name} (roles: {', '.join(self._roles) or 'none'}) does not serve "
                f"{type(request.message).__name__}"
            )
        return handler(request)

    @handles(Probe)
    def _probe(self, request: Request[Probe]) -> Response:
        view = self._view
        return Response(ProbeReply(*self._me, view.map.revision, view.conflict, self._health()))

    @handles(GetMap)
    async def _get_map(self, request: Request[GetMap]) -> Response:
        message = request.message
        newer = await self._view.changes.until(
            lambda: self._view.map.revision > message.after,
            min(message.wait, LONG_POLL_FRACTION * self._timeout),
        )
        return Response(GetMapReply(document=self._view.map.dump() if newer else None))

    @handles(AwaitRestore)
    def _await_restore(self, request: Request[AwaitRestore]) -> Response:
        members = self._coordinator.members.current.values() if self._coordinator else ()
        if not self._view.map.restored and (self._has_storage or any(m.storage for m in members)):
            raise NotReady(RESTORE_PENDING)
        return Response(TablesChanged(self._view.map.revision))

    @handles(CreateTable)
    async def _create_table(self, request: Request[CreateTable]) -> Response:
        return await self._change_tables(request)

    @handles(DropTable)
    async def _drop_table(self, request: Request[DropTable]) -> Response:
        return await self._change_tables(request)

    @handles(ReportCaughtUp)
    async def _report_caught_up(self, request: Request[ReportCaughtUp]) -> Response:
        message = request.message
        if self._leader is None:
            raise NotReady(f"peer {self._me.name} is not the cluster leader")
        sender = PeerId(message.sender, message.sender_incarnation)
        successor = PeerId(message.successor, message.successor_incarnation)
        await self._leader.finish_catch_up(sender, successor, message.chain_version, message.owners)
        return Response(ReportCaughtUpReply())

    @handles(ReportUnreachable)
    async def _report_unreachable(self, request: Request[ReportUnreachable]) -> Response:
        message = request.message
        if self._leader is None:
            raise NotReady(f"peer {self._me.name} is not the cluster leader")
        sender = PeerId(message.sender, message.sender_incarnation)
        successor = PeerId(message.successor, message.successor_incarnation)
        chains = message.revision, message.owners
        await self._leader.remove_unreachable(
            sender, successor, *chains, snapshots=message.snapshots
        )
        return Response(ReportUnreachableReply())

    async def _change_tables(self, request: Request[CreateTable] | Request[DropTable]) -> Response:
        """Create or drop a table if this peer is the leader, otherwise forward the request.

        A request is forwarded only once; otherwise two peers that each consider the other the
        leader would bounce it forever.
        """
        message = request.message
        name = message.name
        spec = parse_table_spec(name, message.spec) if isinstance(message, CreateTable) else None
        if self._leader is not None and self._leader.leads:
            if isinstance(message, DropTable):
                assert self._restorer is not None
                await self._restorer.drop_checkpoints(name, message.attempt)
                revision = await self._leader.drop_table(name, message.attempt)
            else:
                assert spec is not None
                revision = await self._leader.create_table(
                    name, spec, creation=message.creation, exist_ok=message.exist_ok
                )
            return Response(TablesChanged(revision=revision))
        if self._coordinator is None:
            raise NotReady(f"peer {self._me.name} has not joined its coordinator yet")
        leader = self._coordinator.leader()
        forwarded = request.connection.remote.role == "peer"
        if leader is None or leader.name == self._me.name or forwarded:
            raise NotReady("the cluster currently has no leader: retry shortly")
        timeout = LONG_POLL_FRACTION * self._timeout
        return Response(await self._pool.request(leader.address, message, timeout=timeout))
