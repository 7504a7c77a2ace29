"""Memory of bodies: it is free when it is reported free, and never beyond the budget."""

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import AsyncIterator

import pytest

from paramserver.errors import ConnectionLost, DeadlineExceeded
from paramserver.transport.receive_budget import ReceiveBudget
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp.connection import MAX_UNSENT, Connection
from paramserver.transport.tcp.server import LOOK_EVERY
from paramserver.wire.frames import Flags
from tests.harness.wire import (
    SECONDS,
    Ask,
    Raw,
    Told,
    both_loops,
    connected,
    frame,
    raw_client,
    raw_server,
    replies,
    serving,
    tell,
    until,
)

LARGE = 32 << 20
"""More than the buffers of two sockets on one machine take."""


@both_loops
async def test_a_responses_memory_is_free_only_when_all_of_it_has_left() -> None:
    body = bytearray(b"\1" * LARGE)
    sent = []

    def done() -> None:
        sent.append(1)
        body[:] = b"\2" * LARGE

    def handler(request: Request) -> Response:
        if request.message.word == "small":
            return Response(Told("small"))
        return Response(Told("large"), [memoryview(body)], on_sent=done)

    async with serving(handler) as server, raw_client(server.address) as raw:
        raw.send(frame(Ask("large"), 1) + frame(Ask("small"), 2))
        _, message, found = await raw.read()
        assert message == Told("large")
        assert found.count(1) == LARGE
        assert (await raw.read())[1] == Told("small")
        await until(lambda: sent == [1])


@both_loops
async def test_memory_that_is_not_read_is_not_free() -> None:
    sent = []
    body = bytes(LARGE)

    def handler(request: Request) -> Response:
        if request.message.word == "small":
            return tell(request)
        return Response(Told("x"), [body], on_sent=lambda: sent.append(1))

    async with (
        serving(handler) as server,
        connected(server.address) as other,
        raw_client(server.address) as raw,
    ):
        reader = server.connections[-1]
        raw.send(frame(Ask("x"), 1))
        await until(lambda: _waiting(reader) > 0)
        for _ in range(100):
            await other.request(Ask("small"), timeout=5)
        assert 0 < _waiting(reader) < LARGE
        reader.abort()
        assert sent == []
        await until(lambda: sent == [1])
        assert len(await raw.rest()) < LARGE


@contextlib.asynccontextmanager
async def deaf_peer() -> AsyncIterator[tuple[str, asyncio.Event, list[bytes]]]:
    """Serve by hand a peer that reads nothing until the event, then all there is."""
    listen = asyncio.Event()
    heard: list[bytes] = []

    async def serve(raw: Raw) -> None:
        raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
        await listen.wait()
        raw.writer.transport.resume_reading()  # type: ignore[attr-defined]
        heard.append(await raw.rest())

    async with raw_server(serve) as address:
        try:
            yield address, listen, heard
        finally:
            listen.set()


@pytest.mark.parametrize("how", ["timeout", "cancel", "close", "abort"])
@both_loops
async def test_a_request_that_gave_up_sends_nothing_of_what_its_memory_holds_later(
    how: str,
) -> None:
    body = bytearray(b"\1" * LARGE)
    async with deaf_peer() as (address, listen, heard), connected(address) as connection:
        asked = asyncio.create_task(
            connection.request(Ask("x"), [body], timeout=0.2 if how == "timeout" else 5)
        )
        other = asyncio.create_task(connection.request(Ask("y"), timeout=5))
        await until(lambda: len(connection._pending) == 2)
        closing = None
        if how == "cancel":
            asked.cancel()
        elif how == "close":
            closing = asyncio.create_task(connection.close())
        elif how == "abort":
            connection.abort()
        with pytest.raises((DeadlineExceeded, ConnectionLost, asyncio.CancelledError)):
            await asked
        body[:] = b"\2" * LARGE
        listen.set()
        await until(lambda: bool(heard))
        assert 2 not in heard[0][100:]
        assert len(heard[0]) < LARGE
        with pytest.raises(ConnectionLost):
            await other
        if closing is not None:
            await closing


@both_loops
async def test_not_even_in_the_turn_of_the_loop_that_follows() -> None:
    body = bytearray(b"\1" * LARGE)
    listen, empty = threading.Event(), threading.Event()
    heard = bytearray()

    def read(raw: socket.socket) -> None:
        """Empty the socket while the loop stands still, then read what comes until the end."""
        listen.wait(SECONDS)
        raw.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while data := raw.recv(1 << 20):
                heard.extend(data)
        empty.set()
        raw.settimeout(SECONDS)
        with contextlib.suppress(ConnectionError):
            while data := raw.recv(1 << 20):
                heard.extend(data)

    async def serve(raw: Raw) -> None:
        raw.writer.transport.pause_reading()  # type: ignore[attr-defined]
        reference = raw.writer.get_extra_info("socket").dup()
        await asyncio.to_thread(read, reference)
        reference.close()
        done.set()

    done = asyncio.Event()
    async with raw_server(serve) as address, connected(address) as connection:
        with pytest.raises(DeadlineExceeded):
            await connection.request(Ask("x"), [body], timeout=0.2)
        body[:] = b"\2" * LARGE
        listen.set()
        assert empty.wait(SECONDS)
        await done.wait()
        assert 2 not in heard[100:]


@both_loops
async def test_a_cancelled_request_whose_body_leaves_at_once_does_no_harm(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # "At once" on a busy machine.
    monkeypatch.setattr("paramserver.transport.tcp.connection.FLUSH_TIMEOUT", 5.0)
    forever = asyncio.Event()

    async def handler(request: Request) -> Response:
        if request.message.word == "never":
            await forever.wait()
        return tell(request)

    async with serving(handler) as server, connected(server.address) as connection:
        asked = asyncio.create_task(connection.request(Ask("never"), [bytes(LARGE)], timeout=5))
        other = asyncio.create_task(connection.request(Ask("x"), timeout=5))
        await until(lambda: len(connection._pending) == 2)
        asked.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asked
        assert (await other) == Told("x")
        assert not connection.closed
        forever.set()


@pytest.mark.parametrize(("word", "count"), [("large", 1000), ("small", 20_000)])
@both_loops
async def test_a_slow_reader_holds_up_neither_memory_nor_others(word: str, count: int) -> None:
    piece = bytes(1 << 20)
    small = bytes(60_000)

    def handler(request: Request) -> Response:
        if request.message.word == "push":
            return tell(request)
        return Response(Told("x"), [piece if request.message.word == "large" else small])

    budget = ReceiveBudget(16 << 20)
    async with (
        serving(handler, budget=budget) as server,
        raw_client(server.address) as slow,
        connected(server.address) as fast,
    ):
        reader = server.connections[0]
        slow.send(b"".join(frame(Ask(word), number + 1) for number in range(count)))
        for _ in range(30):
            await fast.request(Ask("push"), [piece], timeout=5)
            await slow.reader.read(1000)
            assert _waiting(reader) <= MAX_UNSENT + (2 << 20)
        await until(lambda: not reader._reading)
        assert _waiting(reader) > MAX_UNSENT
        assert budget.held == 0
        reader.abort()


def _waiting(connection: Connection) -> int:
    assert connection._sender is not None
    return connection._sender.waiting


@both_loops
async def test_two_sides_with_much_to_say_do_not_wait_for_each_other() -> None:
    body = bytes(48 << 20)

    def handler(request: Request) -> Response:
        return Response(Told("x"), [body])

    async with serving(handler) as server, connected(server.address) as connection:
        into = [memoryview(bytearray(len(body))) for _ in range(4)]
        await asyncio.gather(
            *(connection.request(Ask("x"), [body], timeout=20, into=[view]) for view in into)
        )


# What stops half-way


@both_loops
async def test_memory_comes_back_from_a_connection_that_ends_half_way() -> None:
    budget = ReceiveBudget(1 << 20)
    async with serving(tell, budget=budget) as server:
        for _ in range(3):
            async with raw_client(server.address) as raw:
                raw.send(frame(Ask("x"), 1, body=b"half", announce=1 << 20))
                await until(lambda: budget.held > 0)
            await until(lambda: budget.held == 0)
        async with connected(server.address) as connection:
            await connection.request(Ask("x"), [bytes(1 << 20)], timeout=5)


@both_loops
async def test_a_peer_that_stops_in_the_middle_of_a_frame_is_dropped() -> None:
    budget = ReceiveBudget(1 << 20)
    async with serving(tell, budget=budget, idle_timeout=0.5) as server:
        async with raw_client(server.address) as raw, connected(server.address) as idle:
            raw.send(frame(Ask("x"), 1, body=b"half", announce=1 << 20))
            await until(lambda: budget.held > 0)
            assert b"nothing came from " in await raw.rest()
            await until(lambda: budget.held == 0)
            # Who is silent between frames is left alone.
            assert (await idle.request(Ask("x"), timeout=5)) == Told("x")
        async with raw_client(server.address) as raw:
            raw.send(frame(Ask("x"), 1)[:10])
            assert b"nothing came from " in await raw.rest()


@both_loops
async def test_a_peer_that_reads_nothing_is_dropped() -> None:
    sent = []
    body = bytes(LARGE)

    def handler(request: Request) -> Response:
        return Response(Told("x"), [body], on_sent=lambda: sent.append(1))

    async with serving(handler, idle_timeout=0.1) as server, raw_client(server.address) as raw:
        raw.send(frame(Ask("x"), 1))
        await until(lambda: sent == [1])
        assert server.connections == []
        assert len(await raw.rest()) < LARGE


@both_loops
async def test_a_server_that_stops_in_the_middle_of_a_reply_is_left() -> None:
    def half(number: int) -> bytes:
        return frame(Told("x"), number, Flags.REPLY, b"half", announce=1000)

    async with (
        raw_server(replies(half)) as address,
        connected(address, idle_timeout=0.5) as connection,
    ):
        with pytest.raises(ConnectionLost, match=r"nothing came from .*, not even an answer"):
            await connection.request(Ask("x"), timeout=5, into=[memoryview(bytearray(1000))])


# Bodies that stand still while others have no room


@pytest.mark.parametrize("brings", [b"", b"x"], ids=["nothing", "a byte now and then"])
@both_loops
async def test_who_stops_in_a_body_makes_room_for_others_in_time(brings: bytes) -> None:
    size = 1 << 20
    budget = ReceiveBudget(4 * size)
    async with (
        contextlib.AsyncExitStack() as stack,
        serving(tell, budget=budget) as server,
        connected(server.address) as honest,
    ):
        stalled = []
        for _ in range(12):
            raw = await stack.enter_async_context(raw_client(server.address))
            raw.send(frame(Ask("x"), 1, body=b"half", announce=size))
            stalled.append(raw)
        await until(lambda: budget.missing == 8 * size)
        asked = asyncio.create_task(honest.request(Ask("x"), [bytes(size)], timeout=10))
        while not asked.done():
            for raw in stalled:
                if not raw.writer.is_closing():
                    raw.send(brings)
            await asyncio.sleep(0.05)
        assert (await asked) == Told("x", size)


@both_loops
async def test_no_more_are_cut_than_have_to_be_and_the_slow_are_spared() -> None:
    size = 1 << 20
    budget = ReceiveBudget(4 * size)
    async with (
        serving(tell, budget=budget) as server,
        raw_client(server.address) as first,
        raw_client(server.address) as second,
        raw_client(server.address) as slow,
        connected(server.address) as honest,
    ):
        for count, raw in enumerate((first, second, slow), 1):
            raw.send(frame(Ask("x"), 1, body=b"half", announce=size))
            await until(lambda: budget.held == count * size)  # noqa: B023
            await asyncio.sleep(0.01)
        asked = asyncio.create_task(honest.request(Ask("x"), [bytes(2 * size)], timeout=5))
        sent = 4
        while not asked.done():
            slow.send(bytes(size // 100))
            sent += size // 100
            await asyncio.sleep(0.05)
        assert (await asked) == Told("x", 2 * size)
        text = b"stood still while others had no room at shard-1"
        assert text in await first.rest()
        slow.send(bytes(size - sent))
        second.send(bytes(size - 4))
        for raw in (slow, second):
            assert (await raw.read())[1] == Told("x", size)


@both_loops
async def test_a_peer_that_was_frozen_itself_cuts_nobody_when_it_wakes() -> None:
    size = 1 << 20
    budget = ReceiveBudget(2 * size)
    async with (
        serving(tell, budget=budget) as server,
        raw_client(server.address) as slow,
        connected(server.address) as other,
    ):
        slow.send(frame(Ask("x"), 1, body=b"half", announce=size))
        await until(lambda: budget.held == size)
        asked = asyncio.create_task(other.request(Ask("x"), [bytes(2 * size)], timeout=5))
        await until(lambda: len(server._arriving) == 1)
        slow.send(bytes(size // 2))
        time.sleep(3 * LOOK_EVERY)  # noqa: ASYNC251
        slow.send(bytes(size // 2 - 4))
        assert (await slow.read())[1] == Told("x", size)
        assert (await asked) == Told("x", 2 * size)
