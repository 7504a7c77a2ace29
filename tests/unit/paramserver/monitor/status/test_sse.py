"""Server-sent events: delivery, the subscriber limit, and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from aiohttp import ClientResponse, ClientSession

from paramserver.monitor.status.server import MAX_CONNECTIONS, StatusServer
from tests.harness.virtual_time import elapse, takes
from tests.harness.wire import in_virtual_time
from tests.unit.paramserver.monitor.status.raw_client import open_socket, raw_get


class Peer:
    """A status source that counts its calls."""

    def __init__(self) -> None:
        self.calls = 0
        self.padding = ""

    def status(self) -> dict[str, Any]:
        self.calls += 1
        return {"version": 3, "calls": self.calls, "padding": self.padding}


@pytest.fixture
def peer() -> Peer:
    return Peer()


@contextlib.asynccontextmanager
async def serving(peer: Peer) -> AsyncIterator[tuple[StatusServer, ClientSession]]:
    """Yield a server of the peer's status, and a client of that server."""
    server = StatusServer(peer.status, lambda: ("ok", "ok"))
    await server.start("127.0.0.1", 0)
    connector = aiohttp.TCPConnector(limit=0)
    timeout = aiohttp.ClientTimeout(total=20)
    try:
        async with ClientSession(
            f"http://{server.address}", connector=connector, timeout=timeout
        ) as client:
            yield server, client
    finally:
        await server.close()


async def read_event(response: ClientResponse) -> dict[str, Any]:
    line = await response.content.readline()
    assert line.startswith(b"data: "), line
    assert await response.content.readline() == b"\n"
    document: dict[str, Any] = json.loads(line.removeprefix(b"data: "))
    return document


async def wait_for_subscribers(server: StatusServer, count: int) -> None:
    """Wait until the server has this many subscribers."""
    async with asyncio.timeout(10):
        # The server exposes the number only in its repr.
        while f" {count} subscribers" not in repr(server):
            await asyncio.sleep(0.01)


@in_virtual_time
async def test_first_event_is_immediate_then_one_per_second(peer: Peer) -> None:
    async with serving(peer) as (_, client), client.get("/events") as response:
        assert response.status == 200
        assert response.content_type == "text/event-stream"
        assert (await read_event(response))["calls"] == 1
        await read_event(response)
        with takes(at_least=0.9, less_than=1.1):
            assert (await read_event(response))["calls"] == 3


@in_virtual_time
async def test_subscribers_share_one_document_per_second(peer: Peer) -> None:
    async with serving(peer) as (_, client):
        responses = [await client.get("/events") for _ in range(5)]
        for response in responses:
            await read_event(response)
        first = peer.calls
        assert len({(await read_event(response))["calls"] for response in responses}) <= 2
        assert peer.calls - first <= 2
        for response in responses:
            response.close()


@in_virtual_time
async def test_no_document_is_built_without_subscribers(peer: Peer) -> None:
    async with serving(peer) as (server, client):
        async with client.get("/events") as response:
            await read_event(response)
        await wait_for_subscribers(server, 0)
        calls = peer.calls
        await elapse(5.0)
        assert peer.calls == calls


@in_virtual_time
async def test_stalled_subscribers_do_not_block_new_ones(peer: Peer) -> None:
    async with serving(peer) as (server, client):
        stalled = []
        for _ in range(MAX_CONNECTIONS):
            stalled.append(await open_socket(server))
            assert b"200 OK" in await raw_get(stalled[-1], "/events")
        async with client.get("/events") as first, client.get("/events") as second:
            assert (first.status, second.status) == (200, 200)
            for response in (first, second, first, second):
                await read_event(response)
        assert f", {MAX_CONNECTIONS} of " not in repr(server)
        for sock in stalled:
            sock.close()


@in_virtual_time
async def test_stalled_subscriber_is_disconnected(peer: Peer) -> None:
    async with serving(peer) as (server, client):
        assert server.address is not None
        host, port = server.address.split(":")
        peer.padding = "x" * 20_000_000
        reader, writer = await asyncio.open_connection(host, int(port), limit=1024)
        writer.write(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await wait_for_subscribers(server, 1)
        # The stalled client does not block the event loop.
        async with client.get("/livez") as response:
            assert response.status == 200
        await wait_for_subscribers(server, 0)
        peer.padding = ""
        # The connection is closed; data already in kernel buffers may still arrive.
        async with asyncio.timeout(10):
            received = 0
            while data := await reader.read(1 << 20):
                received += len(data)
        assert received < 10_000_000
        writer.close()


@in_virtual_time
async def test_close_sends_a_final_event(peer: Peer) -> None:
    async with serving(peer) as (server, client):
        responses = [await client.get("/events") for _ in range(3)]
        for response in responses:
            await read_event(response)
        with takes(less_than=1.0):
            await server.close()
        for response in responses:
            rest = await response.content.read()
            last = json.loads(rest.split(b"\n\n")[-2].removeprefix(b"data: "))
            assert last["calls"] == peer.calls > 1, "every subscriber gets the final status"


@in_virtual_time
async def test_close_does_not_wait_for_a_stalled_subscriber(peer: Peer) -> None:
    async with serving(peer) as (server, _):
        assert server.address is not None
        host, port = server.address.split(":")
        peer.padding = "x" * 20_000_000
        _, writer = await asyncio.open_connection(host, int(port), limit=1024)
        writer.write(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await wait_for_subscribers(server, 1)
        with takes(less_than=1.0):
            await server.close()
        writer.transport.abort()
