"""Connections that are half dead, slow, paused or frozen: the dead end in time, the others never."""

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
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.receive_budget import ReceiveBudget
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp.liveness import CLIENT_IDLE_TICKS, TICKS
from paramserver.transport.tcp.network import TcpNetwork
from paramserver.transport.tcp.server import Server
from paramserver.wire.frames import Flags
from paramserver.wire.messages.handshake import Ping, Pong
from tests.harness.faults.proxy import Proxy
from tests.harness.wire import (
    ME,
    SECRET,
    YOU,
    Ask,
    Raw,
    Told,
    both_loops,
    connected,
    frame,
    raw_client,
    raw_server,
    serving,
    tell,
    until,
)

IDLE_TIMEOUT = 0.5
TIMEOUT = 2 * IDLE_TIMEOUT
"""That of a cluster whose connections have this patience."""


@contextlib.asynccontextmanager
async def way_to(address: str) -> AsyncIterator[tuple[str, Proxy]]:
    """Put a proxy before a server."""
    way = Proxy(address)
    try:
        yield await way.start(), way
    finally:
        await way.close()


@contextlib.asynccontextmanager
async def pooled(idle_timeout: float = IDLE_TIMEOUT) -> AsyncIterator[ConnectionPool]:
    """Give a pool, and close it."""
    pool = ConnectionPool(TcpNetwork(YOU, SECRET, idle_timeout=idle_timeout))
    try:
        yield pool
    finally:
        await pool.close()


# Half-dead connections


@pytest.mark.parametrize("size", [0, 1000, 32 << 20])
@pytest.mark.parametrize("to_clients", [False, True], ids=["requests lost", "answers lost"])
@both_loops
async def test_a_retry_takes_a_new_connection_within_the_timeout(
    to_clients: bool, size: int
) -> None:
    async with (
        serving(tell, idle_timeout=IDLE_TIMEOUT) as server,
        way_to(server.address) as (address, way),
        pooled() as pool,
    ):
        await pool.request(address, Ask("x"), [b""], timeout=5)  # opens the bulk connection
        way.lose(to_clients=to_clients)
        begun = time.monotonic()
        with pytest.raises(ConnectionLost, match=r"answer: nothing came from .* for 0\.\d s"):
            await pool.request(address, Ask("x"), [bytes(size)], timeout=TIMEOUT)
        assert time.monotonic() - begun < TIMEOUT
        reply = await pool.request(address, Ask("x"), [bytes(size)], timeout=5)
        assert reply == Told("x", size)


@pytest.mark.parametrize("to_clients", [False, True], ids=["requests lost", "answers lost"])
@both_loops
async def test_an_idle_connection_that_is_half_dead_ends_on_both_sides(to_clients: bool) -> None:
    async with (
        serving(tell, idle_timeout=IDLE_TIMEOUT / 2) as server,
        way_to(server.address) as (address, way),
        connected(address, idle_timeout=IDLE_TIMEOUT / 2) as connection,
    ):
        way.lose(to_clients=to_clients)
        await until(lambda: connection.closed and not server.connections)


@both_loops
async def test_a_connection_that_dies_in_the_handshake_leaves_time_for_another() -> None:
    async with (
        serving(tell) as server,
        way_to(server.address) as (address, way),
        pooled() as pool,
    ):
        way.frozen = True
        asked = asyncio.create_task(pool.request(address, Ask("x"), timeout=5))
        with pytest.raises(Unreachable, match=r"did not finish the handshake in 0\.5 s"):
            await asked
        way.cut(refuse=False)
        way.frozen = False
        assert (await pool.request(address, Ask("x"), timeout=TIMEOUT)) == Told("x")


@both_loops
async def test_a_mute_peer_behind_a_unix_socket_is_left_too(tmp_path: Path) -> None:
    async with (
        serving(tell, host=f"unix:{tmp_path / 'peer.sock'}", idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        await connection.request(Ask("x"), timeout=5)
        transport = server.connections[0]._transport
        assert transport is not None
        transport.pause_reading()
        with pytest.raises(ConnectionLost, match="nothing came from"):
            await connection.request(Ask("x"), timeout=5)


# Connections that are well


@both_loops
async def test_a_request_that_takes_long_keeps_its_connection() -> None:
    async def slow(request: Request) -> Response:
        await asyncio.sleep(3 * IDLE_TIMEOUT)
        return tell(request)

    async with (
        serving(slow, idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        assert (await connection.request(Ask("x"), timeout=5)) == Told("x")


@both_loops
async def test_a_body_that_waits_for_room_keeps_its_connection() -> None:
    """The server cannot read pings meanwhile, so it says unasked that it is alive."""
    budget = ReceiveBudget(1 << 20)
    kept: list[Any] = []

    def hold(request: Request) -> Response:
        if request.message.word == "hold":
            kept.append(request.keep())
        return tell(request)

    async with (
        serving(hold, budget=budget, idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address) as holder,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        await holder.request(Ask("hold"), [bytes(1 << 20)], timeout=5)
        asked = asyncio.create_task(connection.request(Ask("x"), [bytes(1 << 20)], timeout=5))
        await until(lambda: budget.missing > 0)
        await asyncio.sleep(3 * IDLE_TIMEOUT)
        assert not asked.done()
        kept[0].release()
        assert (await asked) == Told("x", 1 << 20)


@both_loops
async def test_a_slow_body_keeps_its_connection_either_way() -> None:
    """The ping is behind the body, so who receives it says unasked that it is alive."""
    body = bytes(2000)

    async def send_slowly(raw: Raw, data: bytes) -> None:
        for start in range(0, len(data), 100):
            raw.send(data[start : start + 100])
            await asyncio.sleep(3 * IDLE_TIMEOUT / 20)

    async def serve(raw: Raw) -> None:
        header, _, _ = await raw.read()
        await send_slowly(raw, frame(Told("x"), header.request, Flags.REPLY, body))
        while (message := (await raw.read(signs=True))[1]) != Pong():
            assert message == Ping()
        answered.set()
        await raw.rest()

    answered = asyncio.Event()
    async with (
        serving(tell, idle_timeout=IDLE_TIMEOUT) as server,
        raw_client(server.address) as raw,
    ):
        await send_slowly(raw, frame(Ask("x"), 1, body=body))
        heard = [(await raw.read(signs=True))[1]]
        while heard[-1] != Told("x", len(body)):
            heard.append((await raw.read(signs=True))[1])
        assert Pong() in heard
    async with (
        raw_server(serve) as address,
        connected(address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        await connection.request(Ask("x"), timeout=5, into=[memoryview(bytearray(len(body)))])
        await answered.wait()


@both_loops
async def test_who_was_frozen_blames_nobody_when_it_wakes() -> None:
    async with (
        serving(tell, idle_timeout=IDLE_TIMEOUT) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        for _ in range(3):
            asked = asyncio.create_task(connection.request(Ask("x"), timeout=60))
            await asyncio.sleep(IDLE_TIMEOUT / TICKS)
            time.sleep(2 * IDLE_TIMEOUT)  # noqa: ASYNC251
            assert (await asked) == Told("x")


@both_loops
async def test_a_ping_is_answered_unless_more_waits_already_to_leave() -> None:
    taken = []

    def handler(request: Request) -> Response:
        taken.append(request.message.word)
        return Response(Told("x"), [bytes(32 << 20)] if request.message.word == "large" else [])

    async with serving(handler) as server, raw_client(server.address) as raw:
        raw.send(frame(Ping()) + frame(Pong()) + frame(Ping()))
        assert [(await raw.read(signs=True))[1] for _ in "ab"] == [Pong(), Pong()]
        sender = server.connections[0]._sender
        assert sender is not None
        raw.send(frame(Ask("large"), 1))
        await until(lambda: sender.waiting > 0)
        written = sender._written
        raw.send(frame(Ping()) * 100 + frame(Ask("small"), 2))
        await until(lambda: taken == ["large", "small"])
        assert sender._written - written == len(frame(Told("x"), 2, Flags.REPLY))


@both_loops
async def test_closing_while_a_ping_is_under_way_leaves_nothing_behind() -> None:
    pinged = asyncio.Event()

    async def serve(raw: Raw) -> None:
        while (await raw.read(signs=True))[1] != Ping():
            pass
        pinged.set()
        await raw.rest()

    async with (
        raw_server(serve) as address,
        connected(address, idle_timeout=IDLE_TIMEOUT) as connection,
    ):
        asked = asyncio.create_task(connection.request(Ask("x"), timeout=5))
        await pinged.wait()
        await connection.close()
        with pytest.raises(ConnectionLost):
            await asked


# A program that computes in its event loop


@contextlib.contextmanager
def serving_elsewhere(idle_timeout: float) -> Any:
    """Serve from another thread; gives the address and the server."""
    ready = threading.Event()
    found: list[Any] = []

    async def serve() -> None:
        server = Server(ME, SECRET, tell, idle_timeout=idle_timeout)
        stop = asyncio.Event()
        found[:] = [await server.listen("127.0.0.1", 0), server, asyncio.get_running_loop(), stop]
        ready.set()
        await stop.wait()
        await server.close(1.0)

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    assert ready.wait(5)
    try:
        yield found[0], found[1]
    finally:
        found[2].call_soon_threadsafe(found[3].set)
        thread.join()


@both_loops
async def test_a_program_that_was_busy_for_long_asks_over_a_new_connection() -> None:
    idle_timeout = IDLE_TIMEOUT / 5
    with serving_elsewhere(idle_timeout) as (address, server):
        async with pooled(idle_timeout) as pool:
            for _ in range(3):
                await pool.request(address, Ask("x"), timeout=5)
                connection = await pool.connection(address, 5)
                _compute_until(lambda: not server.connections)
                assert not connection.closed
                assert (await pool.request(address, Ask("y"), timeout=5)) == Told("y")
                assert connection.closed


def _compute_until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + 5
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


@both_loops
async def test_one_ping_in_a_while_does_for_both_sides_of_an_idle_connection() -> None:
    async with (
        serving(tell, idle_timeout=IDLE_TIMEOUT / 2) as server,
        connected(server.address, idle_timeout=IDLE_TIMEOUT / 2) as connection,
    ):
        there = server.connections[0]
        assert connection._sender is not None
        assert there._sender is not None
        before = connection._sender._written, there._sender._written
        heard = connection.last_heard
        await until(lambda: connection.last_heard > heard)
        assert connection.last_heard - heard > CLIENT_IDLE_TICKS * IDLE_TIMEOUT / 2 / TICKS
        after = connection._sender._written, there._sender._written
        assert after == (before[0] + len(frame(Ping())), before[1] + len(frame(Pong())))
