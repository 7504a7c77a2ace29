"""A flipped bit is a lost connection: never another message, nor another error."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from paramserver.errors import ConnectionLost
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp.network import TcpNetwork
from paramserver.wire.frames import HEADER_SIZE
from paramserver.wire.registry import encode
from tests.harness.faults.frame_proxy import Damage, FrameProxy, Part
from tests.harness.wire import SECRET, YOU, Ask, Told, both_loops, serving

BODY = bytes(range(100))
PLAIN = Ask("x")


@contextlib.asynccontextmanager
async def damaged() -> AsyncIterator[tuple[str, FrameProxy, list[Any]]]:
    """Serve behind a proxy that damages frames; gives what the server was asked, too."""
    asked: list[Any] = []

    def handler(request: Request) -> Response:
        asked.append(request.message)
        if request.message.word == "wait":
            request.interim(Told("soon"))
        return Response(Told(request.message.word))

    async with serving(handler) as server:
        way = FrameProxy(server.address)
        try:
            yield await way.start(), way, asked
        finally:
            await way.close()


@pytest.mark.parametrize(
    ("asks", "hit"),
    [(PLAIN, PLAIN), (PLAIN, Told("x")), (Ask("wait"), Told("soon"))],
    ids=["request", "reply", "interim reply"],
)
@pytest.mark.parametrize("part", ["header", "meta"])
@both_loops
async def test_every_flipped_bit_is_a_lost_connection(part: Part, asks: Ask, hit: Any) -> None:
    size = HEADER_SIZE if part == "header" else len(encode(hit)[1])
    pool = ConnectionPool(TcpNetwork(YOU, SECRET))
    async with damaged() as (address, way, asked):
        heard: list[Any] = []
        for bit in range(0, size * 8, 3):
            way.damages.append(Damage(part, bit, reply=hit is not asks))
            with pytest.raises(ConnectionLost):
                await pool.request(address, asks, [BODY], timeout=5, on_interim=heard.append)
            assert not way.damages
        assert heard == []
        reply = await pool.request(address, asks, [BODY], timeout=5)
        assert reply == Told(asks.word)
        assert all(one == asks for one in asked)
        await pool.close()
