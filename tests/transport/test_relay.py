"""A process in between that has no secret: it can pass frames on, and make none."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.errors import ConnectionLost, Unreachable
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp.dial import connect
from paramserver.wire.frames import Flags
from paramserver.wire.messages.handshake import Failure, Welcome
from tests.harness.wire import (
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


async def pass_handshake(client: Raw, server: Raw) -> Welcome:
    """Pass a handshake on up to the server's last word, and return that."""
    server.send(frame((await client.read())[1]))
    client.send(frame((await server.read())[1]))
    server.send(frame((await client.read())[1]))
    _, welcome, _ = await server.read()
    assert isinstance(welcome, Welcome)
    return welcome


@both_loops
async def test_a_relay_cannot_ask_in_the_name_of_its_victim() -> None:
    asked: list[Any] = []
    answers: list[Any] = []

    def handler(request: Request) -> Response:
        asked.append(request.message)
        return tell(request)

    async def relay(victim: Raw) -> None:
        async with raw_client(server.address, shake=False) as peer:
            await pass_handshake(victim, peer)
            peer.send(frame(Ask("x"), 1))
            answers.append((await peer.read())[1])

    async with serving(handler) as server, raw_server(relay, shake=False) as address:
        with pytest.raises(Unreachable):
            await connect(address, YOU, SECRET, timeout=5)
    (answer,) = answers
    assert isinstance(answer, Failure)
    assert "was damaged on its way" in answer.text
    assert asked == []


@both_loops
async def test_a_relay_cannot_answer_its_victim() -> None:
    async def relay(victim: Raw) -> None:
        async with raw_client(server.address, shake=False) as peer:
            victim.send(frame(await pass_handshake(victim, peer)))
            header, _, _ = await victim.read()
            victim.send(frame(Told("forged"), header.request, Flags.REPLY))
            await victim.rest()

    async with (
        serving(tell) as server,
        raw_server(relay, shake=False) as address,
        connected(address) as connection,
    ):
        with pytest.raises(ConnectionLost, match="was damaged on its way"):
            await connection.request(Ask("x"), timeout=5)


@both_loops
async def test_an_answer_that_began_before_its_request_is_not_taken() -> None:
    """Its body was discarded, so that its checksum could not be verified."""

    async def serve(raw: Raw) -> None:
        forged = frame(Told("forged"), 1, Flags.REPLY, b"body")
        raw.writer.write(forged[:-1])
        header, _, _ = await raw.read()
        raw.writer.write(forged[-1:])
        raw.send(frame(Told("true"), header.request, Flags.REPLY))
        await raw.rest()

    async with raw_server(serve) as address, connected(address) as connection:
        await until(lambda: connection._receiver.arriving is not None)
        assert (await connection.request(Ask("x"), timeout=5)) == Told("true")


@both_loops
async def test_a_frame_that_comes_back_to_its_sender_is_refused() -> None:
    async with serving(tell) as server, raw_client(server.address) as raw:
        raw.send(frame(Ask("x"), 1))
        answer = await raw.reader.readexactly(len(frame(Told("x"), 1, Flags.REPLY)))
        raw.writer.write(answer)
        _, message, _ = await raw.read()
        assert isinstance(message, Failure)
        assert "was damaged on its way" in message.text
