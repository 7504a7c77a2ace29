"""Body buffers are never used after release, and stay within the budget."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator

import pytest

from paramserver.errors import ConnectionLost, DeadlineExceeded
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.connection import MAX_UNSENT, Connection
from paramserver.rpc.tcp.server import STALL_CHECK_INTERVAL
from paramserver.rpc.wire.frames import Flags, Limits
from paramserver.shard.dense.sums import MAX_HELD_BYTES
from tests.harness.virtual_time import block_loop
from tests.harness.wire import (
    SECONDS,
    Query,
    Raw,
    Reply,
    both_loops,
    connected,
    frame,
    raw_client,
    raw_server,
    replies,
    reply_with_size,
    serving,
    until,
    with_timers,
)

LARGE = 32 << 20
"""Larger than the kernel buffers of a loopback connection."""


@both_loops
async def test_response_buffer_is_released_only_when_fully_sent() -> None:
    body = bytearray(b"\1" * LARGE)
    sent = []

    def done() -> None:
        sent.append(1)
        body[:] = b"\2" * LARGE

    def handler(request: Request) -> Response:
        if request.message.word == "small":
            return Response(Reply("small"))
        return Response(Reply("large"), [memoryview(body)], on_sent=done)

    async with serving(handler) as server, raw_client(server.address) as raw:
        raw.send(frame(Query("large"), 1) + frame(Query("small"), 2))
        _, message, found = await raw.read()
        assert message == Reply("large")
        assert found.count(1) == LARGE
        assert (await raw.read())[1] == Reply("small")
        await until(lambda: sent == [1])


@both_loops
async def test_unread_response_buffer_stays_pinned() -> None:
    sent = []
    body = bytes(LARGE)

    def handler(request: Request) -> Response:
        if request.message.word == "small":
            return reply_with_size(request)
        return Response(Reply("x"), [body], on_sent=lambda: sent.append(1))

    async with (
        serving(handler) as server,
        connected(server.address) as other,
        raw_client(server.address) as raw,
    ):
        reader = server.connections[-1]
        raw.send(frame(Query("x"), 1))
        await until(lambda: _waiting(reader) > 0)
        for _ in range(100):
            await other.request(Query("small"), timeout=5)
        assert 0 < _waiting(reader) < LARGE
        reader.abort()
        assert sent == []
        await until(lambda: sent == [1])
        assert len(await raw.rest()) < LARGE


@contextlib.asynccontextmanager
async def non_reading_server() -> AsyncIterator[tuple[str, asyncio.Event, list[bytes]]]:
    """Run a raw server that reads nothing until the event is set, then reads to EOF."""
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
async def test_abandoned_request_never_sends_reused_buffer(
    how: str,
) -> None:
    body = bytearray(b"\1" * LARGE)
    async with non_reading_server() as (address, listen, heard), connected(address) as connection:
        asked = asyncio.create_task(
            connection.request(Query("x"), [body], timeout=0.2 if how == "timeout" else 5)
        )
        other = asyncio.create_task(connection.request(Query("y"), timeout=5))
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
async def test_reused_buffer_is_not_sent_in_next_loop_iteration() -> None:
    body = bytearray(b"\1" * LARGE)
    listen = threading.Event()
    empty = threading.Event()
    heard = bytearray()

    def read(raw: socket.socket) -> None:
        """Drain the socket while the event loop is blocked, then read to EOF."""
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
    async with (
        raw_server(serve, tls=False) as address,
        connected(address, secret=b"") as connection,
    ):
        with pytest.raises(DeadlineExceeded):
            await connection.request(Query("x"), [body], timeout=0.2)
        body[:] = b"\2" * LARGE
        listen.set()
        assert empty.wait(SECONDS)
        await done.wait()
        assert 2 not in heard[100:]


@both_loops
async def test_cancel_keeps_connection_if_body_flushes_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Allow for a busy machine.
    monkeypatch.setattr("paramserver.rpc.tcp.connection.FLUSH_TIMEOUT", 5.0)
    forever = asyncio.Event()

    async def handler(request: Request) -> Response:
        if request.message.word == "never":
            await forever.wait()
        return reply_with_size(request)

    async with serving(handler) as server, connected(server.address) as connection:
        asked = asyncio.create_task(connection.request(Query("never"), [bytes(LARGE)], timeout=5))
        other = asyncio.create_task(connection.request(Query("x"), timeout=5))
        await until(lambda: len(connection._pending) == 2)
        asked.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asked
        assert (await other) == Reply("x")
        assert not connection.closed
        forever.set()


@pytest.mark.parametrize(("word", "count"), [("large", 1000), ("small", 20_000)])
@with_timers
async def test_slow_reader_has_bounded_memory_and_blocks_no_one(word: str, count: int) -> None:
    piece = bytes(1 << 20)
    small = bytes(60_000)

    def handler(request: Request) -> Response:
        if request.message.word == "push":
            return reply_with_size(request)
        return Response(Reply("x"), [piece if request.message.word == "large" else small])

    budget = ReceiveBudget(16 << 20)
    async with (
        serving(handler, budget=budget) as server,
        raw_client(server.address) as slow,
        connected(server.address) as fast,
    ):
        reader = server.connections[0]
        slow.send(b"".join(frame(Query(word), number + 1) for number in range(count)))
        for _ in range(30):
            await fast.request(Query("push"), [piece], timeout=5)
            await slow.reader.read(1000)
            assert _waiting(reader) <= MAX_UNSENT + (2 << 20)
        await until(lambda: not reader._reading)
        assert _waiting(reader) > MAX_UNSENT
        assert budget.held == 0
        reader.abort()


def _waiting(connection: Connection) -> int:
    assert connection._sender is not None
    return connection._sender.buffered


@both_loops
async def test_large_transfers_in_both_directions_do_not_deadlock() -> None:
    body = bytes(48 << 20)

    def handler(request: Request) -> Response:
        return Response(Reply("x"), [body])

    async with serving(handler) as server, connected(server.address) as connection:
        into = [memoryview(bytearray(len(body))) for _ in range(4)]
        await asyncio.gather(
            *(connection.request(Query("x"), [body], timeout=20, into=[view]) for view in into)
        )


# Partial frames


@both_loops
async def test_partial_body_is_released_on_close() -> None:
    budget = ReceiveBudget(1 << 20)
    async with serving(reply_with_size, budget=budget) as server:
        for _ in range(3):
            async with raw_client(server.address) as raw:
                raw.send(frame(Query("x"), 1, body=b"half", announce=1 << 20))
                await until(lambda: budget.held > 0)
            await until(lambda: budget.held == 0)
        async with connected(server.address) as connection:
            await connection.request(Query("x"), [bytes(1 << 20)], timeout=5)


@with_timers
async def test_client_stalled_mid_frame_is_disconnected() -> None:
    budget = ReceiveBudget(1 << 20)
    async with serving(reply_with_size, budget=budget, idle_timeout=0.5) as server:
        async with raw_client(server.address) as raw, connected(server.address) as idle:
            raw.send(frame(Query("x"), 1, body=b"half", announce=1 << 20))
            await until(lambda: budget.held > 0)
            assert b"no data from " in await raw.rest()
            await until(lambda: budget.held == 0)
            # A connection that is idle between frames stays open.
            assert (await idle.request(Query("x"), timeout=5)) == Reply("x")
        async with raw_client(server.address) as raw:
            raw.send(frame(Query("x"), 1)[:10])
            assert b"no data from " in await raw.rest()


@with_timers
async def test_client_that_never_reads_is_disconnected() -> None:
    sent = []
    body = bytes(LARGE)

    def handler(request: Request) -> Response:
        return Response(Reply("x"), [body], on_sent=lambda: sent.append(1))

    async with serving(handler, idle_timeout=0.1) as server, raw_client(server.address) as raw:
        raw.send(frame(Query("x"), 1))
        await until(lambda: sent == [1])
        assert server.connections == []
        assert len(await raw.rest()) < LARGE


@with_timers
async def test_server_stalled_mid_reply_is_disconnected() -> None:
    def half(number: int) -> bytes:
        return frame(Reply("x"), number, Flags.REPLY, b"half", announce=1000)

    async with (
        raw_server(replies(half)) as address,
        connected(address, idle_timeout=0.5) as connection,
    ):
        with pytest.raises(ConnectionLost, match=r"no data from .*, and no reply"):
            await connection.request(Query("x"), timeout=5, into=[memoryview(bytearray(1000))])


# Stalled uploads under memory pressure


@pytest.mark.parametrize("brings", [b"", b"x"], ids=["nothing", "a byte now and then"])
@with_timers
async def test_stalled_uploads_are_closed_to_free_memory(brings: bytes) -> None:
    size = 1 << 20
    budget = ReceiveBudget(4 * size)
    async with (
        contextlib.AsyncExitStack() as stack,
        serving(reply_with_size, budget=budget) as server,
        connected(server.address) as honest,
    ):
        # All connect first. On a busy machine, an early upload would else be closed before the last.
        stalled = [await stack.enter_async_context(raw_client(server.address)) for _ in range(12)]
        for raw in stalled:
            raw.send(frame(Query("x"), 1, body=b"half", announce=size))
        await until(lambda: budget.shortfall == 8 * size)
        asked = asyncio.create_task(honest.request(Query("x"), [bytes(size)], timeout=10))
        while not asked.done():
            for raw in stalled:
                if not raw.writer.is_closing():
                    raw.send(brings)
            await asyncio.sleep(0.05)
        assert (await asked) == Reply("x", size)


@with_timers
async def test_only_as_many_stalled_uploads_as_needed_are_closed() -> None:
    size = 1 << 20
    budget = ReceiveBudget(4 * size)
    async with (
        serving(reply_with_size, budget=budget) as server,
        raw_client(server.address) as first,
        raw_client(server.address) as second,
        raw_client(server.address) as slow,
        connected(server.address) as honest,
    ):
        for count, raw in enumerate((first, second, slow), 1):
            raw.send(frame(Query("x"), 1, body=b"half", announce=size))
            await until(lambda: budget.held == count * size)  # noqa: B023
            await asyncio.sleep(0.01)
        asked = asyncio.create_task(honest.request(Query("x"), [bytes(2 * size)], timeout=5))
        sent = 4
        while not asked.done():
            slow.send(bytes(size // 100))
            sent += size // 100
            await asyncio.sleep(0.05)
        assert (await asked) == Reply("x", 2 * size)
        text = b"stalled while shard-1 was out of receive buffers"
        assert text in await first.rest()
        slow.send(bytes(size - sent))
        second.send(bytes(size - 4))
        for raw in (slow, second):
            assert (await raw.read())[1] == Reply("x", size)


@with_timers
async def test_server_pause_closes_no_uploads() -> None:
    size = 1 << 20
    budget = ReceiveBudget(2 * size)
    async with (
        serving(reply_with_size, budget=budget) as server,
        raw_client(server.address) as slow,
        connected(server.address) as other,
    ):
        slow.send(frame(Query("x"), 1, body=b"half", announce=size))
        await until(lambda: budget.held == size)
        asked = asyncio.create_task(other.request(Query("x"), [bytes(2 * size)], timeout=5))
        await until(lambda: len(server._arriving) == 1)
        slow.send(bytes(size // 2))
        block_loop(3 * STALL_CHECK_INTERVAL)
        slow.send(bytes(size // 2 - 4))
        assert (await slow.read())[1] == Reply("x", size)
        assert (await asked) == Reply("x", 2 * size)


def test_connection_reads_past_held_sums_but_not_far_ahead() -> None:
    woken: list[bool] = []
    quota = ReceiveBudget().quota(lambda: woken.append(True))
    held = quota.acquire(MAX_HELD_BYTES)
    largest = quota.acquire(Limits().body)
    assert held is not None
    assert largest is not None
    assert quota.acquire(1) is None
    largest.release()
    assert woken
    assert quota.acquire(1) is not None
