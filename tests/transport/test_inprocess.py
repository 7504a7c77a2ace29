"""The loopback channel gives the same guarantees as a network connection."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from paramserver.errors import BadMessage, ConnectionLost, DeadlineExceeded, Moved, ParamserverError
from paramserver.rpc.inprocess import LoopbackChannel
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Handler, Request, Response
from tests.harness.wire import ME, Query, Reply, both_loops, echo, reply_with_size, until


def channel_to(handler: Handler, total: int = 1 << 20) -> tuple[LoopbackChannel, ReceiveBudget]:
    budget = ReceiveBudget(total)
    return LoopbackChannel(ME, handler, budget), budget


@both_loops
async def test_body_round_trips_into_several_buffers() -> None:
    channel, budget = channel_to(echo)
    body = bytes(range(256)) * 40
    into = [bytearray(1), bytearray(10_000), bytearray(239)]
    views = [memoryview(one) for one in into]
    told = await channel.request(Query("x"), [body[:7], body[7:]], timeout=5, into=views)
    assert told == Reply("x", len(body))
    assert b"".join(into) == body
    assert budget.held == 0


@both_loops
async def test_handler_gets_a_copy_of_the_body() -> None:
    kept: list[Any] = []

    async def keep(request: Request[Query]) -> Response:
        kept.append((request.body, request.keep()))
        return Response(Reply("x"))

    channel, budget = channel_to(keep)
    body = bytearray(b"abc")
    await channel.request(Query("x"), [body], timeout=5)
    body[:] = b"xyz"
    view, sink = kept[0]
    assert bytes(view) == b"abc"
    assert budget.held > 0
    sink.release()
    assert budget.held == 0


@both_loops
async def test_errors_match_those_of_remote_requests() -> None:
    error = Moved("elsewhere", chain_version=3, words=["x"])

    def refuse(request: Request[Query]) -> Response:
        raise error if request.message.word == "moved" else KeyError("bug")

    channel, _ = channel_to(refuse)
    with pytest.raises(Moved, match="elsewhere") as found:
        await channel.request(Query("moved"), timeout=5)
    assert found.value is not error
    assert found.value.detail == {"chain_version": 3}
    with pytest.raises(ParamserverError, match="internal error while serving Query"):
        await channel.request(Query("x"), timeout=5)
    answers, _ = channel_to(echo)
    with pytest.raises(BadMessage, match="wrong length"):
        await answers.request(Query("x"), [b"abc"], timeout=5, into=[memoryview(bytearray(2))])


@both_loops
async def test_timeout_is_reported_and_releases_memory() -> None:
    async def never(request: Request[Query]) -> Response:
        await asyncio.get_running_loop().create_future()
        return Response(Reply("x"))

    channel, budget = channel_to(never)
    with pytest.raises(DeadlineExceeded, match="no reply to Query within"):
        await channel.request(Query("x"), [b"abc"], timeout=0.01)
    await channel.close()
    assert budget.held == 0


@both_loops
async def test_body_waits_for_memory() -> None:
    sinks: list[Any] = []

    def hold(request: Request[Query]) -> Response:
        sinks.append(request.keep())
        return Response(Reply("x"))

    channel, budget = channel_to(hold, total=1 << 16)
    await channel.request(Query("x"), [bytes(1 << 16)], timeout=5)
    with pytest.raises(DeadlineExceeded, match="no memory"):
        await channel.request(Query("x"), [bytes(1 << 16)], timeout=0.01)
    second = asyncio.create_task(channel.request(Query("x"), [bytes(1 << 16)], timeout=5))
    await until(lambda: len(sinks) == 1 and not second.done())
    sinks[0].release()
    assert await second == Reply("x")
    sinks[1].release()
    assert budget.held == 0


@both_loops
async def test_small_body_does_not_starve_larger_ones() -> None:
    sinks: list[Any] = []

    def hold(request: Request[Query]) -> Response:
        sinks.append(request.keep())
        return Response(Reply("x"))

    channel, budget = channel_to(hold, total=1 << 20)
    sizes = (12 << 14, 12 << 14, 12 << 14, 2 << 14)
    async with asyncio.timeout(3.0), asyncio.TaskGroup() as group:
        for size in sizes:
            group.create_task(channel.request(Query("x"), [bytes(size)], timeout=60))
        for served in range(len(sizes)):
            await until(lambda done=served: len(sinks) > done)  # type: ignore[misc]
            sinks[served].release()
    assert budget.held == 0


@both_loops
async def test_close_fails_requests_and_runs_callbacks() -> None:
    async def never(request: Request[Query]) -> Response:
        await asyncio.get_running_loop().create_future()
        return Response(Reply("x"))

    ended: list[str] = []
    channel, _ = channel_to(never)
    channel.add_close_callback(lambda: ended.append("before"))
    channel.add_close_callback(lambda: ended.append("removed"))()
    waiting = asyncio.create_task(channel.request(Query("x"), timeout=5))
    await asyncio.sleep(0)
    await channel.close()
    channel.add_close_callback(lambda: ended.append("after"))
    assert ended == ["before", "after"]
    with pytest.raises(ConnectionLost, match="shutting down"):
        await waiting
    with pytest.raises(ConnectionLost, match="shutting down"):
        await channel.request(Query("x"), timeout=5)


@both_loops
async def test_synchronous_response_takes_no_loop_iteration() -> None:
    channel, _ = channel_to(reply_with_size)
    turns: list[int] = []
    asyncio.get_running_loop().call_soon(turns.append, 1)
    await channel.request(Query("x"), timeout=5)
    assert turns == []
    await asyncio.sleep(0)


@both_loops
async def test_lent_body_is_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Query, "body_by_reference", True)
    body = bytearray(b"abc")

    def check(request: Request[Query]) -> Response:
        assert request.body.obj is body
        return Response(Reply("x"))

    channel, _ = channel_to(check)
    assert await channel.request(Query("x"), [body], timeout=5) == Reply("x")
