"""Idle timeouts: dead connections close in time; slow or paused ones stay open."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from paramserver.errors import ConnectionLost, Unreachable
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.liveness import CLIENT_IDLE_TICKS, TICKS_PER_IDLE_TIMEOUT
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.wire.frames import Flags
from paramserver.rpc.wire.messages import Ping, Pong
from tests.harness.faults.proxy import Proxy
from tests.harness.virtual_time import block_loop, takes
from tests.harness.wire import (
    ME,
    SECONDS,
    SECRET,
    YOU,
    Query,
    Raw,
    Reply,
    both_loops,
    connected,
    frame,
    raw_client,
    raw_server,
    reply_with_size,
    serving,
    until,
    with_timers,
)

IDLE_TIMEOUT = 0.5
TIMEOUT = 2 * IDLE_TIMEOUT
"""The request timeout of a cluster with this idle timeout."""


@contextlib.asynccontextmanager
async def proxied(address: str) -> AsyncIterator[tuple[str, Proxy]]:
    """Put a fault-injecting proxy in front of a server."""
    proxy = Proxy(address)
    try:
        yield await proxy.start(), proxy
    finally:
        await proxy.close()


@contextlib.asynccontextmanager
async def pooled(idle_timeout: float = IDLE_TIMEOUT) -> AsyncIterator[ConnectionPool]:
    """Yield a connection pool, and close it on exit."""
    pool = ConnectionPool(TcpNetwork(YOU, SECRET, idle_timeout=idle_timeout))
    try:
        yield pool
    finally:
        await pool.close()


# Half-open connections


@pytest.mark.parametrize("size", [0, 1000, 32 << 20])
@pytest.mark.parametrize("to_clients", [False, True], ids=["requests lost", "answers lost"])
@with_timers
async def test_retry_uses_new_connection_within_timeout(to_clients: bool, size: int) -> None:
    async with (
        serving(reply_with_size, idle_timeout=IDLE_TIMEOUT) as server,
        proxied(server.address) as (address, proxy),
        pooled() as pool,
    ):
        await pool.request(address, Query("x"), [b""], timeout=5)  # opens the bulk connection
        proxy.lose(to_clients=to_clients)
        with takes(less_than=TIMEOUT), pytest.raises(ConnectionLost, match="reply: no data from"):
            await pool.request(address, Query("x"), [bytes(size)], timeout=TIMEOUT)
        reply = await pool.request(address, Query("x"), [bytes(size)], timeout=5)
        assert reply == Reply("x", size)


@pytest.mark.parametrize("to_clients", [False, True], ids=["requests lost", "answers lost"])
@with_timers
async def test_idle_half_open_connection_closes_on_both_ends(to_clients: bool) -> None:
    async with (
        serving(reply_with_size, idle_timeout=IDLE_TIMEOUT / 2) as server,
        proxied(server.address) as (address, proxy),
        connected(address, idle_timeout=IDLE_TIMEOUT / 2) as connection,
    ):
        proxy.lose(to_clients=to_clients)
        await until(lambda: connection.closed and not server.connections)


@with_timers
async def test_handshake_timeout_leaves_time_to_retry() -> None:
    async with (
        serving(reply_with_size) as server,
        proxied(server.address) as (address, proxy),
        pooled() as pool,
    ):
        proxy.frozen = True
        asked = asyncio.create_task(pool.request(address, Query("x"), timeout=5))
        with pytest.raises(Unreachable, match=r"handshake in 0\.5 s"):
            await asked
        proxy.cut(refuse=False)
        proxy.frozen = False
        assert (await pool.request(address, Query("x"), timeout=TIMEOUT)) == Reply("x")


@with_timers
async def test_unresponsive_unix_socket_peer_times_out(tmp_path: Path) -> None:
    async with (
        serving(
            reply_with_size, host=f"unix:{tmp_path / 'peer.sock'}", idle_timeout=IDLE_TIMEOUT
        ) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        await connection.request(Query("x"), timeout=5)
        transport = server.connections[0]._transport
        assert transport is not None
        transport.pause_reading()
        with pytest.raises(ConnectionLost, match="no data from"):
            await connection.request(Query("x"), timeout=5)


# Healthy connections


@with_timers
async def test_slow_handler_keeps_connection_alive() -> None:
    async def slow(request: Request) -> Response:
        await asyncio.sleep(3 * IDLE_TIMEOUT)
        return reply_with_size(request)

    async with (
        serving(slow, idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        assert (await connection.request(Query("x"), timeout=5)) == Reply("x")


@with_timers
async def test_backpressure_keeps_connection_alive() -> None:
    """The server cannot read pings meanwhile, so it sends unsolicited pongs."""
    budget = ReceiveBudget(1 << 20)
    kept: list[Any] = []

    def hold(request: Request) -> Response:
        if request.message.word == "hold":
            kept.append(request.keep())
        return reply_with_size(request)

    async with (
        serving(hold, budget=budget, idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address) as holder,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        await holder.request(Query("hold"), [bytes(1 << 20)], timeout=5)
        asked = asyncio.create_task(connection.request(Query("x"), [bytes(1 << 20)], timeout=5))
        await until(lambda: budget.shortfall > 0)
        await asyncio.sleep(3 * IDLE_TIMEOUT)
        assert not asked.done()
        kept[0].release()
        assert (await asked) == Reply("x", 1 << 20)


@with_timers
async def test_slow_body_keeps_connection_alive_in_both_directions() -> None:
    """The ping is behind the body, so the receiver sends unsolicited pongs."""
    body = bytes(2000)

    async def send_slowly(raw: Raw, data: bytes) -> None:
        for start in range(0, len(data), 100):
            raw.send(data[start : start + 100])
            await asyncio.sleep(3 * IDLE_TIMEOUT / 20)

    async def serve(raw: Raw) -> None:
        header, _, _ = await raw.read()
        await send_slowly(raw, frame(Reply("x"), header.request, Flags.REPLY, body))
        while (message := (await raw.read(keepalives=True))[1]) != Pong():
            assert message == Ping()
        answered.set()
        await raw.rest()

    answered = asyncio.Event()
    async with (
        serving(reply_with_size, idle_timeout=IDLE_TIMEOUT) as server,
        raw_client(server.address) as raw,
    ):
        await send_slowly(raw, frame(Query("x"), 1, body=body))
        heard = [(await raw.read(keepalives=True))[1]]
        while heard[-1] != Reply("x", len(body)):
            heard.append((await raw.read(keepalives=True))[1])
        assert Pong() in heard
    async with (
        raw_server(serve) as address,
        connected(address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        await connection.request(Query("x"), timeout=5, into=[memoryview(bytearray(len(body)))])
        await answered.wait()


@with_timers
async def test_local_pause_does_not_close_connection() -> None:
    async with (
        serving(reply_with_size, idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        for _ in range(3):
            asked = asyncio.create_task(connection.request(Query("x"), timeout=60))
            await asyncio.sleep(IDLE_TIMEOUT / TICKS_PER_IDLE_TIMEOUT)
            block_loop(2 * IDLE_TIMEOUT)
            assert (await asked) == Reply("x")


@both_loops
async def test_pong_is_skipped_while_bytes_are_buffered() -> None:
    taken = []

    def handler(request: Request) -> Response:
        taken.append(request.message.word)
        return Response(Reply("x"), [bytes(32 << 20)] if request.message.word == "large" else [])

    async with serving(handler) as server, raw_client(server.address) as raw:
        raw.send(frame(Ping()) + frame(Pong()) + frame(Ping()))
        assert [(await raw.read(keepalives=True))[1] for _ in "ab"] == [Pong(), Pong()]
        sender = server.connections[0]._sender
        assert sender is not None
        raw.send(frame(Query("large"), 1))
        await until(lambda: sender.buffered > 0)
        written = sender._written
        raw.send(frame(Ping()) * 100 + frame(Query("small"), 2))
        await until(lambda: taken == ["large", "small"])
        assert sender._written - written == len(frame(Reply("x"), 2, Flags.REPLY))


@with_timers
async def test_close_during_ping_leaks_nothing() -> None:
    pinged = asyncio.Event()

    async def serve(raw: Raw) -> None:
        while (await raw.read(keepalives=True))[1] != Ping():
            pass
        pinged.set()
        await raw.rest()

    async with (
        raw_server(serve) as address,
        connected(address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        asked = asyncio.create_task(connection.request(Query("x"), timeout=5))
        await pinged.wait()
        await connection.close()
        with pytest.raises(ConnectionLost):
            await asked


# A client that blocks its event loop


@contextlib.contextmanager
def serving_elsewhere(idle_timeout: float) -> Any:
    """Serve from another thread; yield the address and the server."""
    ready = threading.Event()
    found: list[Any] = []

    async def serve() -> None:
        server = Server(ME, SECRET, reply_with_size, idle_timeout=idle_timeout)
        stop = asyncio.Event()
        found[:] = [await server.listen("127.0.0.1", 0), server, asyncio.get_running_loop(), stop]
        ready.set()
        await stop.wait()
        await server.close(1.0)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    assert ready.wait(SECONDS)
    try:
        yield found[0], found[1]
    finally:
        found[2].call_soon_threadsafe(found[3].set)
        thread.join()


@pytest.mark.system  # the server has a thread of its own, so this runs in real time
@both_loops
async def test_blocked_client_reconnects_transparently() -> None:
    idle_timeout = IDLE_TIMEOUT  # which also bounds each handshake with the other thread
    with serving_elsewhere(idle_timeout) as (address, server):
        async with pooled(idle_timeout) as pool:
            for _ in range(2):
                await pool.request(address, Query("x"), timeout=5)
                connection = await pool.connection(address, 5)
                _compute_until(lambda: not server.connections)
                assert not connection.closed
                assert (await pool.request(address, Query("y"), timeout=5)) == Reply("y")
                assert connection.closed


def _compute_until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


@with_timers
async def test_one_ping_serves_both_ends_of_idle_connection() -> None:
    async with (
        serving(reply_with_size, idle_timeout=IDLE_TIMEOUT / 2) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT / 2) as connection,
    ):
        there = server.connections[0]
        assert connection._sender is not None
        assert there._sender is not None
        before = connection._sender._written, there._sender._written
        heard = connection.last_received
        await until(lambda: connection.last_received > heard)
        assert (
            connection.last_received - heard
            > CLIENT_IDLE_TICKS * IDLE_TIMEOUT / 2 / TICKS_PER_IDLE_TIMEOUT
        )
        after = connection._sender._written, there._sender._written
        assert after == (before[0] + len(frame(Ping())), before[1] + len(frame(Pong())))
