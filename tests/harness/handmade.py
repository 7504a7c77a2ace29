"""Peers made by hand: they answer with the map that a test gives them, and note what they are asked."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

from paramserver.cluster.map import ClusterMap, Member
from paramserver.cluster.map_view import RemoteMap
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp.network import TcpNetwork
from paramserver.transport.tcp.server import Server
from paramserver.wire.messages.cluster import GetMap, GetMapReply
from tests.harness.wire import SECRET, YOU, serving


class HandmadePeer:
    """Answers at ``address`` with ``map``, and with ``answer`` to all but questions for the map."""

    def __init__(self) -> None:
        self.address = ""
        self.server: Server | None = None
        self.map = ClusterMap()
        self.asked: list[Any] = []
        self.answer: Callable[[Any], Any] = lambda message: None

    @property
    def member(self) -> Member:
        return Member(name=f"peer at {self.address}", incarnation=1, address=self.address)

    async def stop(self) -> None:
        """End as a process does: its address refuses connections from now on."""
        assert self.server is not None
        await self.server.close(1.0)

    def handle(self, request: Request) -> Response:
        message = request.message
        if isinstance(message, GetMap):
            newer = self.map.serial > message.after
            return Response(GetMapReply(self.map.dump() if newer else None))
        self.asked.append(message)
        return Response(self.answer(message))


@contextlib.asynccontextmanager
async def handmade(count: int) -> AsyncIterator[list[HandmadePeer]]:
    """Serve so many peers."""
    peers = [HandmadePeer() for _ in range(count)]
    async with contextlib.AsyncExitStack() as stack:
        for peer in peers:
            peer.server = await stack.enter_async_context(serving(peer.handle))
            peer.address = peer.server.address
        yield peers


@contextlib.asynccontextmanager
async def asking(*addresses: str) -> AsyncIterator[tuple[ConnectionPool, RemoteMap]]:
    """Be a client that knows the peers at these addresses."""
    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    maps = RemoteMap(pool, addresses)
    try:
        yield pool, maps
    finally:
        await maps.close()
        await pool.close()
