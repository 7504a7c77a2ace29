"""Slow links: a timeout measures lack of progress, and control requests bypass bulk data."""

from __future__ import annotations

import asyncio
import socket
import sys

import pytest

from paramserver.errors import DeadlineExceeded
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.frame_stream import MAX_WATERMARK
from paramserver.rpc.wire.frames import Flags
from tests.harness.virtual_time import takes
from tests.harness.wire import (
    Query,
    Raw,
    Reply,
    connected,
    frame,
    in_virtual_time,
    raw_client,
    raw_server,
    reply_with_size,
    serving,
    until,
    with_timers,
)
from tests.transport.test_idle_timeout import pooled, proxied

TIMEOUT = 0.5
RATE = 2 << 20
"""Bytes per second of the throttled link."""
BODY = bytes(int(1.5 * TIMEOUT * RATE))


def download(request: Request[Query]) -> Response:
    return Response(Reply(request.message.word), [BODY] if request.message.word == "get" else [])


@pytest.mark.parametrize("direction", ["put", "get"])
@with_timers
async def test_slow_transfer_and_the_one_behind_it_outlast_the_timeout(direction: str) -> None:
    async with (
        serving(download, idle_timeout=TIMEOUT) as server,
        proxied(server.address) as (address, proxy),
        connected(address, idle_timeout=TIMEOUT) as connection,
    ):
        proxy.rate = RATE
        body, into = ([BODY], None) if direction == "put" else ([], [bytearray(len(BODY))])
        replies = await asyncio.gather(
            connection.request(Query(direction), body, timeout=TIMEOUT, into=into),
            connection.request(Query("behind"), timeout=TIMEOUT),
        )
        assert replies == [Reply(direction), Reply("behind")]


@in_virtual_time
async def test_low_watermark_hides_neither_slow_progress_nor_the_end_of_a_body() -> None:
    data = frame(Query("put"), 1, body=bytes(8 * MAX_WATERMARK))
    burst = 3 * MAX_WATERMARK
    async with serving(reply_with_size) as server, raw_client(server.address) as raw:
        (connection,) = server.connections
        own = connection._transport.get_extra_info("socket")

        def is_raised() -> bool:
            return own.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) > 1

        raw.send(data[:burst])
        await until(lambda: is_raised() or sys.platform != "linux")
        await until(lambda: not is_raised())  # at the next liveness check
        raw.send(data[burst:-1])
        await until(lambda: connection._receiver.body_left == 1)
        assert not is_raised()
        raw.send(data[-1:])
        assert (await raw.read())[1] == Reply("put", 8 * MAX_WATERMARK)


@with_timers
async def test_control_request_does_not_queue_behind_bulk_data() -> None:
    async with (
        serving(reply_with_size) as server,
        proxied(server.address) as (address, proxy),
        pooled(5.0) as pool,
    ):
        proxy.rate = RATE
        await pool.request(address, Query("connect"), [b"x"], timeout=5)
        upload = asyncio.create_task(pool.request(address, Query("put"), [BODY], timeout=5))
        await asyncio.sleep(0)
        await pool.request(address, Query("heartbeat"), timeout=5)
        assert not upload.done()
        await upload


@with_timers
async def test_trickling_reply_times_out() -> None:
    async def trickle(raw: Raw) -> None:
        header, _, _ = await raw.read()
        raw.send(frame(Reply("x"), header.request, Flags.REPLY, announce=len(BODY)))
        while not done.is_set():
            raw.writer.write(b"x")
            await asyncio.sleep(TIMEOUT / 20)

    done = asyncio.Event()
    async with raw_server(trickle) as address, connected(address, idle_timeout=TIMEOUT) as client:
        with takes(less_than=3 * TIMEOUT), pytest.raises(DeadlineExceeded):
            await client.request(Query("get"), timeout=TIMEOUT, into=[bytearray(len(BODY))])
        done.set()


@pytest.mark.parametrize("direction", ["put", "get"])
@with_timers
async def test_later_transfers_do_not_keep_a_stuck_request_alive(direction: str) -> None:
    async def handler(request: Request[Query]) -> Response:
        if request.message.word == "stuck":
            await asyncio.Event().wait()
        return download(request)

    async with (
        serving(handler, idle_timeout=TIMEOUT) as server,
        proxied(server.address) as (address, proxy),
        connected(address, idle_timeout=TIMEOUT) as connection,
    ):
        proxy.rate = RATE
        body, into = ([BODY], None) if direction == "put" else ([], [bytearray(len(BODY))])
        stuck = asyncio.create_task(connection.request(Query("stuck"), timeout=TIMEOUT))
        await asyncio.sleep(0)
        for _ in range(2):
            await connection.request(Query(direction), body, timeout=5, into=into)
        assert isinstance(stuck.exception(), DeadlineExceeded)
