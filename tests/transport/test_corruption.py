"""Without TLS too, a bit flip closes the connection, and never yields a different message."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from paramserver.errors import ConnectionLost
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.frames import HEADER_SIZE
from paramserver.rpc.wire.messages import Progress
from paramserver.rpc.wire.registry import encode
from tests.harness.faults.frame_proxy import BitFlip, FrameProxy, Part
from tests.harness.wire import YOU, Query, Reply, both_loops, serving

BODY = bytes(range(100))
PLAIN = Query("x")


@contextlib.asynccontextmanager
async def damaged() -> AsyncIterator[tuple[str, FrameProxy, list[Any]]]:
    """Serve behind a proxy that corrupts frames; also yield the requests received."""
    asked: list[Any] = []

    def handler(request: Request) -> Response:
        asked.append(request.message)
        if request.message.word == "wait":
            request.connection.send_progress(Progress(7), request.number)
        return Response(Reply(request.message.word))

    async with serving(handler, secret=b"") as server:
        proxy = FrameProxy(server.address)
        try:
            yield await proxy.start(), proxy, asked
        finally:
            await proxy.close()


@pytest.mark.parametrize(
    ("asks", "hit"),
    [(PLAIN, PLAIN), (PLAIN, Reply("x")), (Query("wait"), Progress(7))],
    ids=["request", "reply", "interim reply"],
)
@pytest.mark.parametrize("part", ["header", "meta"])
@both_loops
async def test_any_bit_flip_closes_connection(part: Part, asks: Query, hit: Any) -> None:
    size = HEADER_SIZE if part == "header" else len(encode(hit)[1])
    pool = ConnectionPool(TcpNetwork(YOU, b""))
    async with damaged() as (address, proxy, asked):
        heard: list[Any] = []
        for bit in range(0, size * 8, 3):
            proxy.bit_flips.append(BitFlip(part, bit, reply=hit is not asks))
            with pytest.raises(ConnectionLost):
                await pool.request(address, asks, [BODY], timeout=5, on_progress=heard.append)
            assert not proxy.bit_flips
        assert heard == []
        reply = await pool.request(address, asks, [BODY], timeout=5)
        assert reply == Reply(asks.word)
        assert all(one == asks for one in asked)
        await pool.close()
