"""A man in the middle without the secret can relay frames, but not forge them."""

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
)


async def pass_handshake(client: Raw, server: Raw) -> Welcome:
    """Relay a handshake, and return the server's final message instead of relaying it."""
    server.send(frame((await client.read())[1]))
    client.send(frame((await server.read())[1]))
    server.send(frame((await client.read())[1]))
    _, welcome, _ = await server.read()
    assert isinstance(welcome, Welcome)
    return welcome


@both_loops
async def test_relay_cannot_forge_requests() -> None:
    asked: list[Any] = []
    answers: list[Any] = []

    def handler(request: Request) -> Response:
        asked.append(request.message)
        return reply_with_size(request)

    async def relay(victim: Raw) -> None:
        async with raw_client(server.address, handshake_first=False) as peer:
            await pass_handshake(victim, peer)
            peer.send(frame(Query("x"), 1))
            answers.append((await peer.read())[1])

    async with serving(handler) as server, raw_server(relay, handshake_first=False) as address:
        with pytest.raises(Unreachable):
            await connect(address, YOU, SECRET, timeout=5)
    (answer,) = answers
    assert isinstance(answer, Failure)
    assert "was corrupted in transit" in answer.text
    assert asked == []


@both_loops
async def test_relay_cannot_forge_replies() -> None:
    async def relay(victim: Raw) -> None:
        async with raw_client(server.address, handshake_first=False) as peer:
            victim.send(frame(await pass_handshake(victim, peer)))
            header, _, _ = await victim.read()
            victim.send(frame(Reply("forged"), header.request, Flags.REPLY))
            await victim.rest()

    async with (
        serving(reply_with_size) as server,
        raw_server(relay, handshake_first=False) as address,
        connected(address) as connection,
    ):
        with pytest.raises(ConnectionLost, match="was corrupted in transit"):
            await connection.request(Query("x"), timeout=5)


@both_loops
async def test_reply_started_before_its_request_is_ignored() -> None:
    """Its body was discarded, so that its checksum could not be verified."""

    async def serve(raw: Raw) -> None:
        forged = frame(Reply("forged"), 1, Flags.REPLY, b"body")
        raw.writer.write(forged[:-1])
        header, _, _ = await raw.read()
        raw.writer.write(forged[-1:])
        raw.send(frame(Reply("true"), header.request, Flags.REPLY))
        await raw.rest()

    async with raw_server(serve) as address, connected(address) as connection:
        await until(lambda: connection._receiver.arriving is not None)
        assert (await connection.request(Query("x"), timeout=5)) == Reply("true")


@both_loops
async def test_reflected_frame_is_rejected() -> None:
    async with serving(reply_with_size) as server, raw_client(server.address) as raw:
        raw.send(frame(Query("x"), 1))
        answer = await raw.reader.readexactly(len(frame(Reply("x"), 1, Flags.REPLY)))
        raw.writer.write(answer)
        _, message, _ = await raw.read()
        assert isinstance(message, Failure)
        assert "was corrupted in transit" in message.text
