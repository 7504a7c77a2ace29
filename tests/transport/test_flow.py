"""Flow control: limits on in-flight requests, buffered bodies and slow readers."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from paramserver.errors import ConnectionLost
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.connection import MAX_IN_FLIGHT, MAX_UNSENT
from paramserver.rpc.wire.frames import HEADER_SIZE
from paramserver.rpc.wire.messages import Failure, Progress
from tests.harness.wire import (
    SECONDS,
    Query,
    Reply,
    both_loops,
    connected,
    frame,
    raw_client,
    reply_with_size,
    serving,
    until,
)

MIB = 1 << 20


def asks(count: int) -> bytes:
    """Return requests in one packet, numbered from 1; each carries its number."""
    return b"".join(frame(Query(str(number)), number) for number in range(1, count + 1))


# A raw reader


@both_loops
async def test_slow_reader_causes_backpressure() -> None:
    """Small requests in one packet for large replies that are never read."""
    body = bytes(8 * MIB)
    held = most = served = 0

    def sent() -> None:
        nonlocal held
        held -= 1

    def serve(request: Request) -> Response:
        nonlocal held, most, served
        held += 1
        served += 1
        most = max(most, held)
        return Response(Reply(request.message.word), [body], sent)

    async with serving(serve) as server:
        async with raw_client(server.address) as raw:
            raw.send(asks(300))
            await until(lambda: served > 0)
            for _ in range(300):
                await asyncio.sleep(0)  # enough iterations to serve them all without backpressure
            ahead = most
        await until(lambda: not server.connections)
        await until(lambda: held == 0)
    assert ahead * len(body) <= MAX_UNSENT + 2 * len(body), f"{ahead} replies of 8 MiB held"


@both_loops
async def test_replies_resume_when_slow_reader_reads() -> None:
    body = bytes(4 * MIB)
    sent: list[str] = []

    def serve(request: Request) -> Response:
        word = request.message.word
        return Response(Reply(word), [body], lambda: sent.append(word))

    async with serving(serve) as server, raw_client(server.address) as raw:
        raw.send(asks(40))
        for number in range(1, 41):
            header, answer, _ = await raw.read()
            assert (answer, header.body) == (Reply(str(number)), len(body))
        await until(lambda: len(sent) == 40)


@both_loops
async def test_in_flight_requests_are_bounded() -> None:
    go = asyncio.Event()
    running = most = 0

    async def serve(request: Request) -> Response:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await go.wait()
        running -= 1
        return reply_with_size(request)

    async with serving(serve) as server, raw_client(server.address) as raw:
        raw.send(asks(1200))
        await until(lambda: running >= MAX_IN_FLIGHT)
        go.set()
        seen = {(await raw.read())[0].request for _ in range(1200)}
        assert seen == set(range(1, 1201))
    assert most == MAX_IN_FLIGHT


@pytest.mark.parametrize(
    "sent", [Failure("Rejected", "x", {}), Query("x")], ids=["failure", "other"]
)
@both_loops
async def test_a_frame_outside_of_a_request_leaks_no_memory(sent: Any) -> None:
    budget = ReceiveBudget(16 * MIB)
    async with serving(reply_with_size, budget=budget) as server, raw_client(server.address) as raw:
        raw.send(frame(sent, 0, body=bytes(MIB)))
        await until(lambda: not server.connections)
        assert budget.held == 0


@both_loops
async def test_each_buffer_is_released_once_sent() -> None:
    """Each queued reply's body is overwritten as soon as its on_sent is called."""
    bodies = {str(number): bytearray(bytes([number]) * (6 * MIB)) for number in range(1, 9)}
    freed: list[str] = []

    def serve(request: Request) -> Response:
        word = request.message.word

        def sent() -> None:
            freed.append(word)
            bodies[word][:] = b"z" * len(bodies[word])

        return Response(Reply(word), [bodies[word]], sent)

    async with serving(serve) as server, raw_client(server.address) as raw:
        raw.send(asks(8))
        for number in range(1, 9):
            header, _, body = await raw.read()
            assert body.count(number) == header.body == 6 * MIB
        await until(lambda: freed == list(bodies))


@both_loops
async def test_on_sent_is_called_when_the_reader_dies() -> None:
    freed: list[int] = []

    def serve(request: Request) -> Response:
        return Response(Reply("x"), [bytes(24 * MIB)], lambda: freed.append(1))

    async with serving(serve) as server, raw_client(server.address) as raw:
        raw.send(frame(Query("x"), 1))
        await raw.reader.readexactly(HEADER_SIZE)
        assert freed == []
        raw.writer.transport.abort()
        await until(lambda: freed == [1])


# Replies during uploads


@both_loops
async def test_reply_arrives_during_another_upload() -> None:
    """The first request gets its reply while the second one's body is still buffered."""
    first = asyncio.Event()

    async def serve(request: Request) -> Response:
        if request.message.word == "2":
            await first.wait()
        return Response(Reply(request.message.word))

    body = [memoryview(bytes(32 * MIB))]
    async with (
        serving(serve, budget=ReceiveBudget(256 * MIB)) as server,
        connected(server.address) as connection,
    ):
        asked = [
            asyncio.create_task(connection.request(Query(word), body, timeout=SECONDS))
            for word in "1234"
        ]
        await asked[0]
        first.set()
        assert [reply.word for reply in await asyncio.gather(*asked)] == list("1234")
        assert not connection.closed


@both_loops
async def test_reply_arrives_while_another_upload_is_blocked() -> None:
    """Deterministic variant: the server has no memory for the second body, which blocks it."""
    body = [memoryview(bytes(32 * MIB))]
    kept: list[Any] = []

    def serve(request: Request) -> Response:
        if request.message.word == "first":
            kept.append(request.keep())
        return Response(Reply(request.message.word))

    async with (
        serving(serve, budget=ReceiveBudget(32 * MIB)) as server,
        connected(server.address) as connection,
    ):
        first = asyncio.create_task(connection.request(Query("first"), body, timeout=SECONDS))
        second = asyncio.create_task(connection.request(Query("second"), body, timeout=SECONDS))
        assert (await first) == Reply("first")
        assert not connection.closed
        kept[0].release()
        assert (await second) == Reply("second")


@both_loops
async def test_close_fails_requests_with_interim_replies() -> None:
    cancelled = asyncio.Event()

    async def serve(request: Request) -> Response:
        request.connection.send_progress(Progress(7), request.number)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
        raise AssertionError

    heard: list[Any] = []
    async with serving(serve) as server, connected(server.address) as connection:
        asked = asyncio.create_task(
            connection.request(Query("x"), timeout=SECONDS, on_progress=heard.append)
        )
        await until(lambda: heard == [7])
        async with asyncio.timeout(2.0):
            await server.close(1.0)
            with pytest.raises(ConnectionLost, match="shard-1"):
                await asked
        assert cancelled.is_set()
        assert not server.connections
