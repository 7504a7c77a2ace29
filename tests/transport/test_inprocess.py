"""A peer's requests to itself keep the promises of those that travel."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from paramserver.errors import BadMessage, ConnectionLost, DeadlineExceeded, Moved, ParamserverError
from paramserver.transport.inprocess import LoopbackChannel
from paramserver.transport.receive_budget import ReceiveBudget
from paramserver.transport.requests import Handler, Request, Response
from tests.harness.wire import ME, Ask, Told, both_loops, echo, tell, until


def channel_to(handler: Handler, total: int = 1 << 20) -> tuple[LoopbackChannel, ReceiveBudget]:
    budget = ReceiveBudget(total)
    return LoopbackChannel(ME, handler, budget), budget


@both_loops
async def test_a_body_comes_back_whole_into_several_views() -> None:
    channel, budget = channel_to(echo)
    body = bytes(range(256)) * 40
    into = [bytearray(1), bytearray(10_000), bytearray(239)]
    views = [memoryview(one) for one in into]
    told = await channel.request(Ask("x"), [body[:7], body[7:]], timeout=5, into=views)
    assert told == Told("x", len(body))
    assert b"".join(into) == body
    assert budget.held == 0


@both_loops
async def test_the_handler_keeps_its_copy_though_the_requester_changes_the_body() -> None:
    kept: list[Any] = []

    async def keep(request: Request[Ask]) -> Response:
        kept.append((request.body, request.keep()))
        return Response(Told("x"))

    channel, budget = channel_to(keep)
    body = bytearray(b"abc")
    await channel.request(Ask("x"), [body], timeout=5)
    body[:] = b"xyz"
    view, sink = kept[0]
    assert bytes(view) == b"abc"
    assert budget.held > 0
    sink.release()
    assert budget.held == 0


@both_loops
async def test_errors_are_those_that_would_have_travelled() -> None:
    error = Moved("elsewhere", chain_version=3, words=["x"])

    def refuse(request: Request[Ask]) -> Response:
        raise error if request.message.word == "moved" else KeyError("bug")

    channel, _ = channel_to(refuse)
    with pytest.raises(Moved, match="elsewhere") as found:
        await channel.request(Ask("moved"), timeout=5)
    assert found.value is not error
    assert found.value.detail == {"chain_version": 3}
    with pytest.raises(ParamserverError, match="internal error while serving Ask"):
        await channel.request(Ask("x"), timeout=5)
    answers, _ = channel_to(echo)
    with pytest.raises(BadMessage, match="another length"):
        await answers.request(Ask("x"), [b"abc"], timeout=5, into=[memoryview(bytearray(2))])


@both_loops
async def test_an_interim_answer_comes_first() -> None:
    async def answer(request: Request[Ask]) -> Response:
        request.interim(Told("one"))
        await asyncio.sleep(0)
        return Response(Told("two"))

    heard: list[object] = []
    channel, _ = channel_to(answer)
    heard.append(await channel.request(Ask("x"), timeout=5, on_interim=heard.append))
    assert heard == [Told("one"), Told("two")]


@both_loops
async def test_no_answer_in_time_is_said_and_frees_all_memory() -> None:
    async def never(request: Request[Ask]) -> Response:
        await asyncio.get_running_loop().create_future()
        return Response(Told("x"))

    channel, budget = channel_to(never)
    with pytest.raises(DeadlineExceeded, match="no answer to Ask within"):
        await channel.request(Ask("x"), [b"abc"], timeout=0.01)
    await channel.close()
    assert budget.held == 0


@both_loops
async def test_a_body_waits_until_there_is_room() -> None:
    sinks: list[Any] = []

    def hold(request: Request[Ask]) -> Response:
        sinks.append(request.keep())
        return Response(Told("x"))

    channel, budget = channel_to(hold, total=1 << 16)
    await channel.request(Ask("x"), [bytes(1 << 16)], timeout=5)
    with pytest.raises(DeadlineExceeded, match="no memory"):
        await channel.request(Ask("x"), [bytes(1 << 16)], timeout=0.01)
    second = asyncio.create_task(channel.request(Ask("x"), [bytes(1 << 16)], timeout=5))
    await until(lambda: len(sinks) == 1 and not second.done())
    sinks[0].release()
    assert await second == Told("x")
    sinks[1].release()
    assert budget.held == 0


@both_loops
async def test_a_small_body_that_overtakes_larger_ones_lets_none_of_them_wait_for_ever() -> None:
    sinks: list[Any] = []

    def hold(request: Request[Ask]) -> Response:
        sinks.append(request.keep())
        return Response(Told("x"))

    channel, budget = channel_to(hold, total=1 << 20)
    sizes = (12 << 14, 12 << 14, 12 << 14, 2 << 14)
    async with asyncio.timeout(3.0), asyncio.TaskGroup() as group:
        for size in sizes:
            group.create_task(channel.request(Ask("x"), [bytes(size)], timeout=60))
        for served in range(len(sizes)):
            await until(lambda done=served: len(sinks) > done)  # type: ignore[misc]
            sinks[served].release()
    assert budget.held == 0


@both_loops
async def test_its_end_fails_what_waits_and_is_told() -> None:
    async def never(request: Request[Ask]) -> Response:
        await asyncio.get_running_loop().create_future()
        return Response(Told("x"))

    ended: list[str] = []
    channel, _ = channel_to(never)
    channel.add_close_callback(lambda: ended.append("before"))
    waiting = asyncio.create_task(channel.request(Ask("x"), timeout=5))
    await asyncio.sleep(0)
    await channel.close()
    channel.add_close_callback(lambda: ended.append("after"))
    assert ended == ["before", "after"]
    with pytest.raises(ConnectionLost, match="leaving"):
        await waiting
    with pytest.raises(ConnectionLost, match="leaving"):
        await channel.request(Ask("x"), timeout=5)


@both_loops
async def test_an_answer_that_is_there_at_once_costs_no_turn_of_the_loop() -> None:
    channel, _ = channel_to(tell)
    turns: list[int] = []
    asyncio.get_running_loop().call_soon(turns.append, 1)
    await channel.request(Ask("x"), timeout=5)
    assert turns == []
    await asyncio.sleep(0)
