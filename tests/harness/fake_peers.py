"""Fake peers that serve a given cluster map and record the requests that they receive."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import RemoteMap
from paramserver.cluster.messages import GetMap, GetMapReply
from paramserver.coordination.member_info import Member
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.tcp.server import Server
from tests.harness.wire import SECRET, YOU, serving


class FakePeer:
    """Replies to `GetMap` with ``map``, and to any other request with ``reply(request)``."""

    def __init__(self) -> None:
        self.address = ""
        self.server: Server | None = None
        self.map = ClusterMap()
        self.requests: list[Any] = []
        self.reply: Callable[[Any], Any] = lambda message: None

    @property
    def member(self) -> Member:
        return Member(name=f"peer at {self.address}", incarnation=1, address=self.address)

    async def stop(self) -> None:
        """Stop serving, so that connections are refused as if the process had exited."""
        assert self.server is not None
        await self.server.close(1.0)

    def handle(self, request: Request) -> Response:
        message = request.message
        if isinstance(message, GetMap):
            newer = self.map.revision > message.after.revision
            return Response(GetMapReply(self.map.dump() if newer else None))
        self.requests.append(message)
        return Response(self.reply(message))


@contextlib.asynccontextmanager
async def fake_peers(count: int) -> AsyncIterator[list[FakePeer]]:
    """Start ``count`` fake peers."""
    peers = [FakePeer() for _ in range(count)]
    async with contextlib.AsyncExitStack() as stack:
        for peer in peers:
            peer.server = await stack.enter_async_context(serving(peer.handle))
            peer.address = peer.server.address
        yield peers


@contextlib.asynccontextmanager
async def open_map_client(
    *addresses: str, discover: Callable[[], Awaitable[list[str]]] | None = None
) -> AsyncIterator[tuple[ConnectionPool, RemoteMap]]:
    """Yield a client's connection pool and remote cluster map for the peers at ``addresses``."""
    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    maps = RemoteMap(pool, addresses, discover)
    try:
        yield pool, maps
    finally:
        await maps.close()
        await pool.close()
