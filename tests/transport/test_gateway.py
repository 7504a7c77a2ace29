"""A gateway forwards the connections of clients that cannot reach a peer's own port."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator

import pytest

from paramserver.config import tunneled_host
from paramserver.errors import Unreachable
from paramserver.rpc.tcp import gateway
from paramserver.rpc.tcp.gateway import GATEWAY_KIND, Gateway, Routes
from paramserver.rpc.wire.handshake import Identity
from tests.harness.wire import (
    ME,
    SECONDS,
    SECRET,
    Query,
    Raw,
    both_loops,
    connected,
    echo,
    in_virtual_time,
    raw_server,
    serving,
    until,
)

CLOSED = "127.0.0.1:1"


@contextlib.asynccontextmanager
async def forwarding(peers: dict[str, str], asked: list[str] | None = None) -> AsyncIterator[str]:
    """Yield the address of a gateway that forwards each key of ``peers`` to its value."""

    async def locate(address: str) -> str | None:
        if asked is not None:
            asked.append(address)
        return peers.get(address)

    identity = Identity(ME.cluster, "launcher", 1, GATEWAY_KIND)
    async with serving(echo, identity=identity, gateway=Gateway(SECRET, locate, SECONDS)) as server:
        yield server.address


@both_loops
async def test_client_falls_back_to_the_gateway_that_it_has_met() -> None:
    body = os.urandom(5_000_000)
    routes = Routes(SECRET)
    found = bytearray(len(body))
    async with serving(echo) as peer, forwarding({CLOSED: peer.address}) as address:
        async with connected(address, routes=routes), connected(CLOSED, routes=routes) as channel:
            await channel.request(Query("x"), [body], timeout=SECONDS, into=[memoryview(found)])
            assert (channel.remote, found) == (ME, body)
        await until(lambda: not peer.connections)
        async with connected(CLOSED, routes=routes) as channel:
            await peer.close(SECONDS)
            await until(lambda: channel.closed)


@in_virtual_time
async def test_open_port_is_used_directly_and_its_refusal_is_reported() -> None:
    routes = Routes(SECRET)
    asked = list[str]()
    async with forwarding({}, asked) as routes.gateway:
        async with serving(echo) as peer:
            (await routes.connect(peer.address, SECONDS)).close()
        for address in (peer.address, CLOSED):
            with pytest.raises(ConnectionRefusedError):
                await routes.connect(address, SECONDS)
    assert asked == [CLOSED]


@both_loops
async def test_address_beyond_a_tunnel_is_not_taken_for_a_local_one() -> None:
    stranger = Identity(ME.cluster, "stranger", 1)
    async with (
        serving(echo) as far,
        serving(echo, identity=stranger) as near,
        forwarding({near.address: far.address}) as tunnel,
    ):
        await near.announce(near.address)
        async with connected(near.address, routes=Routes(SECRET, tunnel)) as channel:
            assert channel.remote == ME
    with pytest.raises(Unreachable, match="behind a tunnel"):
        async with connected(f"{tunneled_host('gpu.box')}:7000"):
            pass


@both_loops
async def test_gateway_needs_the_secret_and_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway, "MAX_FORWARDED", 1)
    asked = list[str]()
    async with serving(echo) as peer, forwarding({CLOSED: peer.address}, asked) as tunnel:
        with pytest.raises(OSError, match="gateway"):
            await Routes(b"another secret", tunnel).connect(CLOSED, SECONDS)
        async with connected(CLOSED, routes=Routes(SECRET, tunnel)):
            with pytest.raises(OSError, match="gateway"):
                await Routes(SECRET, tunnel).connect(CLOSED, SECONDS)
    assert asked == [CLOSED]


@both_loops
async def test_stalled_reader_stops_the_writer_and_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(gateway, "STALL_TIMEOUT", 0.2)
    megabytes = 0
    ended = asyncio.Event()

    async def flood(raw: Raw) -> None:
        nonlocal megabytes
        with contextlib.suppress(ConnectionError):
            while megabytes < 256 and not raw.writer.is_closing():
                raw.send(bytes(1 << 20))
                await raw.writer.drain()
                megabytes += 1
        ended.set()

    async with (
        raw_server(flood, handshake_first=False, tls=False) as peer,
        forwarding({CLOSED: peer}) as tunnel,
    ):
        with await Routes(SECRET, tunnel).connect(CLOSED, SECONDS):
            await ended.wait()
    assert megabytes < 128, "only the kernel's socket buffers may fill"
