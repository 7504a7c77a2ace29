"""Which handler answers which message, and the answers that every peer gives."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from paramserver.base.identity import PeerId
from paramserver.base.timing import LONG_POLL_FRACTION
from paramserver.cluster.leader import Leader
from paramserver.cluster.map_view import MapView
from paramserver.coordination.coordinator import Coordinator
from paramserver.errors import NotReady, Unsupported
from paramserver.spec.table import parse_table_spec
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import (
    Handler,
    HandlerResult,
    Request,
    Response,
    collect_handlers,
    handles,
)
from paramserver.wire.messages.cluster import (
    Alive,
    CreateTable,
    DropTable,
    GetMap,
    MapReply,
    Probe,
    TablesChanged,
)
from paramserver.wire.messages.replication import Join, Joined, PassedOver, ReportUnreachable


class Requests:
    """Passes each request to the handler of its message.

    ``handlers`` is by message. What any peer answers is answered here; the parts of the peer add
    theirs.
    """

    def __init__(
        self,
        me: PeerId,
        roles: Sequence[str],
        view: MapView,
        pool: ConnectionPool,
        *,
        timeout: float,
    ) -> None:
        self._me = me
        self._roles = roles
        self._view = view
        self._pool = pool
        self._timeout = timeout
        self._coordinator: Coordinator | None = None
        self._leader: Leader | None = None
        self.handlers: dict[type, Handler] = collect_handlers(self)

    def __repr__(self) -> str:
        return f"<Requests of {self._me}: {', '.join(one.__name__ for one in self.handlers)}>"

    def add(self, handlers: Mapping[type, Handler]) -> None:
        """Serve the messages of another part of the peer."""
        self.handlers.update(handlers)

    def joined(self, coordinator: Coordinator, leader: Leader | None) -> None:
        """Serve what needs the coordinator; ``leader`` is None if this peer never leads."""
        self._coordinator, self._leader = coordinator, leader

    def answer(self, request: Request[object]) -> HandlerResult:
        """Answer one request.

        Raises:
            Unsupported: no part of this peer serves the message.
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
        return Response(Alive(name=self._me.name, incarnation=self._me.incarnation))

    @handles(GetMap)
    async def _get_map(self, request: Request[GetMap]) -> Response:
        ask = request.message
        newer = await self._view.changes.until(
            lambda: self._view.map.serial > ask.after,
            min(ask.wait, LONG_POLL_FRACTION * self._timeout),
        )
        return Response(MapReply(document=self._view.map.dump() if newer else None))

    @handles(CreateTable)
    async def _create_table(self, request: Request[CreateTable]) -> Response:
        return await self._change_tables(request)

    @handles(DropTable)
    async def _drop_table(self, request: Request[DropTable]) -> Response:
        return await self._change_tables(request)

    @handles(Join)
    async def _join(self, request: Request[Join]) -> Response:
        ask = request.message
        if self._leader is None:
            raise NotReady(f"peer {self._me.name} does not lead the cluster")
        last = PeerId(ask.last, ask.last_incarnation)
        newcomer = PeerId(ask.newcomer, ask.newcomer_incarnation)
        await self._leader.join(last, newcomer, ask.chain_version, ask.tables)
        return Response(Joined())

    @handles(ReportUnreachable)
    async def _pass_over(self, request: Request[ReportUnreachable]) -> Response:
        ask = request.message
        if self._leader is None:
            raise NotReady(f"peer {self._me.name} does not lead the cluster")
        member = PeerId(ask.member, ask.member_incarnation)
        following = PeerId(ask.next, ask.next_incarnation)
        chains = ask.serial, ask.tables
        await self._leader.pass_over(member, following, *chains, images=ask.images)
        return Response(PassedOver())

    async def _change_tables(self, request: Request[CreateTable] | Request[DropTable]) -> Response:
        """Create or drop a table if this peer leads the cluster, else ask the leader to.

        What another peer passed on goes no further: two peers that take each other for the leader would
        send it to and fro.
        """
        ask = request.message
        spec = parse_table_spec(ask.name, ask.spec) if isinstance(ask, CreateTable) else None
        if self._leader is not None and self._leader.leads:
            if isinstance(ask, DropTable):
                serial = await self._leader.drop_table(ask.name, ask.attempt)
            else:
                assert spec is not None
                serial = await self._leader.create_table(
                    ask.name, spec, creation=ask.creation, exist_ok=ask.exist_ok
                )
            return Response(TablesChanged(serial=serial))
        if self._coordinator is None:
            raise NotReady(f"peer {self._me.name} has not joined its coordinator yet")
        leader = self._coordinator.leader()
        passed_on = request.connection.remote.role == "peer"
        if leader is None or leader.name == self._me.name or passed_on:
            raise NotReady("the cluster has no leader now: ask again in a moment")
        return Response(
            await self._pool.request(
                leader.address, ask, timeout=LONG_POLL_FRACTION * self._timeout
            )
        )
