"""Malformed, unauthenticated and malicious peers affect only their own connection."""

import asyncio
import contextlib
import random
import re
import struct
import zlib
from typing import Any
from unittest import mock

import pytest

from paramserver.base import cancel_and_wait
from paramserver.errors import (
    AuthenticationFailed,
    ConnectionLost,
    NotReady,
    ParamserverError,
    Rejected,
    Unreachable,
    VersionMismatch,
)
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request
from paramserver.rpc.tcp.connection import Connection
from paramserver.rpc.tcp.dial import connect
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.wire.frames import PROTOCOL, Flags, Header
from paramserver.rpc.wire.handshake import ClientHandshake, Identity
from paramserver.rpc.wire.messages import Failure, Hello, Pong, Progress, Proof, Welcome
from paramserver.rpc.wire.registry import encode
from tests.harness.wire import (
    SECONDS,
    SECRET,
    YOU,
    Query,
    Raw,
    Reply,
    both_loops,
    connected,
    frame,
    framed,
    raw_client,
    raw_server,
    replies,
    reply_with_size,
    serving,
    until,
    with_timers,
)

HELLO = frame(ClientHandshake(YOU, SECRET, 5.0).hello)


def of_version(data: bytes, version: int) -> bytes:
    """Return a frame with another protocol version in its header."""
    plain = data[:2] + bytes([version]) + data[3:36]
    return plain + struct.pack("<I", zlib.crc32(plain)) + data[40:]


async def still_serves(server: Server) -> None:
    """Check that the server still serves a request and has no leftover connections."""
    server._handshake_timeout = SECONDS  # a loaded machine may miss a shortened one
    async with connected(server.address) as connection:
        assert (await connection.request(Query("x"), [b"abc"], timeout=5)) == Reply("x", 3)
    await until(lambda: server.connections == [])


INVALID_HANDSHAKES = {
    "http": b"GET / HTTP/1.1\r\nHost: shard\r\nUser-Agent: curl/8.0\r\n\r\n",
    "short http": b"GET / HTTP/1.0\r\n\r\n",
    "tls": bytes.fromhex("16030100f8010000f40303") + bytes(240),
    "zeros": bytes(5000),
    "nothing": b"",
    "half a header": HELLO[:20],
    "half a hello": HELLO[:-3],
    "large meta": Header(1, 0, 0, 0, 4097, 0, 0).serialize(),
    "huge meta": Header(1, 0, 0, 0, 2**32 - 1, 0, 0).serialize(),
    "a body": Header(1, 0, 0, 0, 10, 1, 0).serialize(),
    "a huge body": Header(1, 0, 0, 0, 10, 2**64 - 1, 0).serialize(),
    "proof first": frame(Proof(b"x" * 32, 5.0)),
    "welcome first": frame(Welcome(5.0)),
    "a request first": frame(Query("x"), 1),
    "a reply first": frame(Reply("x"), 1, Flags.REPLY),
    "a message of others": frame(Query("x")),
    "hello twice": HELLO + HELLO,
    "hello, wrong proof": HELLO + frame(Proof(b"x" * 32, 5.0)),
    "hello, request": HELLO + frame(Query("x"), 1),
    "hello, garbage": HELLO + b"\xff" * 100,
    "a farewell": frame(Failure("Evicted", "go away", {"text": 1, "self": 2})),
    "no map": framed(1, b"\xc0"),
    "no msgpack": framed(1, b"\xc1"),
    "bomb": framed(1, b"\xdd\0\0\x0f\xff" * 819 + b"\xc0"),
    "newlines": frame(Hello("north", "a\nb", 1, "peer", bytes(16))),
    "no nonce": frame(Hello("north", "a", 1, "peer", b"")),
    "another version": of_version(HELLO, 2),
}


@pytest.mark.parametrize("name", INVALID_HANDSHAKES)
@pytest.mark.parametrize("tls", [True, False], ids=["inside TLS", "instead of TLS"])
@both_loops
async def test_invalid_handshake_closes_connection(name: str, tls: bool) -> None:
    budget = ReceiveBudget()
    async with serving(reply_with_size, budget=budget, handshake_timeout=SECONDS) as server:
        async with raw_client(server.address, handshake_first=False, tls=tls) as raw:
            await until(lambda: len(server.connections) == 1)
            (connection,) = server.connections  # only now: TLS may be slow on a loaded machine
            connection._call_later(0.1, connection._on_handshake_timeout)
            raw.send(INVALID_HANDSHAKES[name])
            await raw.rest()
        await still_serves(server)
        assert budget.held == 0


@both_loops
async def test_random_bytes_and_resets_leak_nothing() -> None:
    rng = random.Random(1)
    async with serving(reply_with_size) as server:

        async def intruder(handshake_first: bool, data: bytes) -> None:
            async with raw_client(server.address, handshake_first=handshake_first) as raw:
                raw.send(data)
                if rng.random() < 0.5:
                    with contextlib.suppress(ConnectionError):
                        await raw.writer.drain()
                    raw.writer.transport.abort()

        valid = frame(Query("x"), 1, body=b"body" * 5000)
        for _ in range(60):
            damaged = bytearray(valid)
            for _ in range(rng.randrange(3)):
                damaged[rng.randrange(100)] ^= 1 << rng.randrange(8)
            cut = rng.randrange(len(valid))
            handshake_first = rng.random() < 0.7
            await intruder(
                handshake_first, rng.choice([rng.randbytes(500), bytes(damaged), valid[:cut]])
            )
        for connection in server.connections:
            connection.abort()
        await still_serves(server)


@with_timers
async def test_silent_client_gets_handshake_timeout_error() -> None:
    async with serving(reply_with_size, handshake_timeout=0.05) as server:
        async with raw_client(server.address, handshake_first=False, tls=False) as raw:
            header, message, _ = await raw.read()
            assert header.request == 0
            assert "did not finish the handshake in 0.05 s" in message.text
            assert await raw.rest() == b""
        await still_serves(server)


@with_timers
async def test_a_connected_peer_outlives_the_timeout_of_the_handshake() -> None:
    async with (
        serving(reply_with_size, handshake_timeout=1.0) as server,
        connected(server.address) as connection,
        raw_client(server.address) as raw,
    ):
        async with raw_client(server.address, handshake_first=False) as mute:
            await mute.rest()
        assert (await connection.request(Query("x"), timeout=5)) == Reply("x")
        raw.send(frame(Query("x"), 1))
        assert (await raw.read())[1] == Reply("x")


PROTOCOL_VIOLATIONS = {
    "garbage": b"\xff" * 100,
    "too large": Header(60000, 0, 1, 0, 10, 2**40, 0).serialize(),
    "damaged": frame(Query("x"), 1, Flags.CHECKED_BODY, b"body", damage=1),
    "an unknown flag": (lambda plain: plain + struct.pack("<I", zlib.crc32(plain)))(
        Header(60000, 128, 1, 0, 10, 0, 0).serialize()[:36]
    ),
    "hello again": HELLO,
    "an unknown kind": framed(15, b"\x90"),
    "no request": frame(Query("x")),
    "no request, a body": frame(Query("x"), body=bytes(100_000)),
}


@pytest.mark.parametrize("name", PROTOCOL_VIOLATIONS)
@both_loops
async def test_protocol_violation_is_reported_and_closes_connection(name: str) -> None:
    async with serving(reply_with_size) as server, connected(server.address) as other:
        async with raw_client(server.address) as raw:
            raw.send(frame(Query("before"), 7) + PROTOCOL_VIOLATIONS[name])
            assert (await raw.read())[1] == Reply("before")
            header, message, _ = await raw.read()
            assert header.request == 0
            assert isinstance(message, Failure)
            assert await raw.rest() == b""
        assert (await other.request(Query("x"), timeout=5)) == Reply("x")


@both_loops
async def test_malformed_request_does_not_close_connection() -> None:
    budget = ReceiveBudget()
    kind, _ = encode(Query("x"))
    bad = [
        framed(99, b"\x80", 1, body=b"body"),
        framed(kind, b"\x80", 1, body=b"body"),
        framed(kind, b"\xc1", 1, body=b"body"),
        framed(kind, b"", 1, body=b"body"),
        frame(Proof(b"", 5.0), 1, body=b"body"),
    ]
    async with serving(reply_with_size, budget=budget) as server, raw_client(server.address) as raw:
        for data in bad[:-1]:
            raw.send(data)
            header, message, _ = await raw.read()
            assert (header.request, message.code) == (1, "BadMessage")
            assert budget.held == 0
        raw.send(frame(Query("x"), 2))
        assert (await raw.read())[1] == Reply("x")


@both_loops
async def test_reply_started_before_its_request_is_ignored() -> None:
    """Its body was discarded, so that its checksum could not be verified."""

    async def serve(raw: Raw) -> None:
        early = frame(Reply("early"), 1, Flags.REPLY, b"body")
        raw.send(early[:-1])
        header, _, _ = await raw.read()
        raw.send(early[-1:] + frame(Reply("true"), header.request, Flags.REPLY))
        await raw.rest()

    async with raw_server(serve) as address, connected(address) as connection:
        await until(lambda: connection._receiver.arriving is not None)
        assert (await connection.request(Query("x"), timeout=5)) == Reply("true")


# Client-side errors


@both_loops
async def test_secret_mismatch_names_both_peers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    text = "and the peer at 127.0.0.1:[0-9]+ hold different secrets: give both the same "
    async with serving(reply_with_size) as server:
        with pytest.raises(AuthenticationFailed, match=f"worker-1 {text}"):
            await connect(server.address, YOU, b"another", timeout=5)
        await still_serves(server)
    (there,) = (record.getMessage() for record in caplog.records)
    assert re.search(f"shard-1 {text}", there)
    assert server.address not in there, "the server's log names the client's address"


@both_loops
async def test_unauthenticated_text_is_sanitized_in_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG")
    async with serving(reply_with_size) as server:
        async with raw_client(server.address, handshake_first=False) as raw:
            raw.send(HELLO + frame(Failure("AuthenticationFailed", "a\n2026 \x1b[2Jb\u2028c", {})))
            await raw.rest()
        await still_serves(server)
    (said,) = (record.getMessage() for record in caplog.records if "2026" in record.getMessage())
    assert said.endswith(": a 2026  [2Jb c")


@both_loops
async def test_cluster_mismatch_is_reported() -> None:
    async with serving(reply_with_size) as server:
        with pytest.raises(AuthenticationFailed, match="'south', the server in 'north'"):
            await connect(server.address, Identity("south", "a", 1), SECRET, timeout=5)
        await still_serves(server)


@both_loops
@pytest.mark.parametrize("version", [PROTOCOL - 1, PROTOCOL + 1])
async def test_a_server_of_another_protocol_is_named(version: int) -> None:
    other = of_version(frame(Welcome(5.0)), version)
    async with raw_server(replies(lambda _: other), handshake_first=False) as address:
        with pytest.raises(
            VersionMismatch, match=f"{address}: .* protocol {version}, .* its cluster's release"
        ):
            await connect(address, YOU, SECRET, timeout=5)


@both_loops
async def test_an_absent_peer_is_reported_within_the_timeout() -> None:
    async def mute(raw: Raw) -> None:
        await raw.rest()

    async def gone(raw: Raw) -> None:
        await raw.close()

    async def banner(raw: Raw) -> None:
        raw.send(b"SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12u3 and more than forty bytes\r\n")
        await raw.rest()

    async with raw_server(mute, handshake_first=False) as address:
        with pytest.raises(Unreachable, match=f"{address}: no response"):
            await connect(address, YOU, SECRET, timeout=0.1)
    with pytest.raises(Unreachable, match=f"cannot reach {address}: "):
        await connect(address, YOU, SECRET, timeout=5)
    async with raw_server(gone, handshake_first=False) as address:
        with pytest.raises(Unreachable, match=f"{address}: .* handshake"):
            await connect(address, YOU, SECRET, timeout=5)
    async with raw_server(banner, handshake_first=False, tls=False) as address:
        with pytest.raises(Unreachable, match="does not speak this protocol: .*SSH-2.0"):
            await connect(address, YOU, SECRET, timeout=5)


@pytest.mark.parametrize(
    "address", ["", "nowhere", "host:port", "127.0.0.1:99999", "127.0.0.1:-1", "x" * 300 + ":1"]
)
@both_loops
async def test_invalid_address_is_reported(address: str) -> None:
    with pytest.raises(Unreachable):
        await connect(address, YOU, SECRET, timeout=5)


@both_loops
async def test_missing_socket_file_is_reported() -> None:
    with pytest.raises(Unreachable, match="unix:/nowhere/peer.sock"):
        await connect("unix:/nowhere/peer.sock", YOU, SECRET, timeout=5)


@both_loops
async def test_unauthenticated_server_cannot_send_cluster_errors() -> None:
    lie = frame(Failure("Evicted", "you were dropped", {"self": 1, "text": 2}))
    async with raw_server(replies(lambda _: lie), handshake_first=False) as address:
        with pytest.raises(Unreachable, match="rejected: you were dropped"):
            await connect(address, YOU, SECRET, timeout=5)


@both_loops
async def test_cancel_during_handshake_leaks_nothing() -> None:
    began = asyncio.Event()
    ended = asyncio.Event()

    async def mute(raw: Raw) -> None:
        began.set()
        await raw.rest()
        ended.set()

    async with raw_server(mute, handshake_first=False) as address:
        connecting = asyncio.create_task(connect(address, YOU, SECRET, timeout=5))
        await began.wait()
        connecting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await connecting
        await asyncio.wait_for(ended.wait(), 5)


@both_loops
async def test_cancel_at_any_moment_of_connecting_leaves_no_handshake_timer() -> None:
    created: list[Connection] = []

    def create(*args: Any, **options: Any) -> Connection:
        created.append(Connection(*args, **options))
        return created[-1]

    async def mute(raw: Raw) -> None:
        await raw.rest()

    async with raw_server(mute, handshake_first=False) as address:
        with mock.patch("paramserver.rpc.tcp.dial.Connection", create):
            turns = 0
            while len(created) < 10:  # a thread resolves the address, which may take many turns
                turns += 1
                connecting = asyncio.create_task(connect(address, YOU, SECRET, timeout=5))
                for _ in range(turns):
                    await asyncio.sleep(0)
                await cancel_and_wait(connecting)
    assert all(connection.closed for connection in created)


# A malicious server


@both_loops
async def test_unsolicited_replies_are_ignored() -> None:
    def stray(number: int) -> bytes:
        return (
            frame(Reply("x"), number + 77, Flags.REPLY, bytes(100_000))
            + framed(99, b"\xc1", number + 77, Flags.REPLY)
            + frame(Reply("good"), number, Flags.REPLY)
            + frame(Reply("again"), number, Flags.REPLY, b"again")
        )

    def failure(number: int) -> bytes:
        return frame(
            Failure("NoSuchError", "no", {"text": 1, "self": 2, "x": 3}), number, Flags.REPLY
        )

    async with raw_server(replies(stray, failure)) as address, connected(address) as connection:
        assert (await connection.request(Query("x"), timeout=5)) == Reply("good")
        with pytest.raises(Rejected, match="no") as found:
            await connection.request(Query("x"), timeout=5)
        assert found.value.detail == {"x": 3}


REPLY_MESSAGE = encode(Reply("x"))
INTERIM = Flags.REPLY | Flags.INTERIM
INVALID_REPLIES = {
    "no msgpack": lambda number: framed(REPLY_MESSAGE[0], b"\xc1", number, Flags.REPLY),
    "no map": lambda number: framed(REPLY_MESSAGE[0], b"\xc0", number, Flags.REPLY),
    "an unknown kind": lambda number: framed(99, REPLY_MESSAGE[1], number, Flags.REPLY),
    "a request": lambda number: frame(Query("x"), number, Flags.REPLY),
    "a pong": lambda number: frame(Pong(), number, Flags.REPLY),
    "a damaged meta": lambda number: frame(Reply("x"), number, Flags.REPLY, damage=1),
    "a damaged failure": lambda number: frame(
        Failure("Evicted", "x", {}), number, Flags.REPLY, damage=1
    ),
    "an interim reply of another kind": lambda number: frame(Reply("x"), number, INTERIM),
    "an interim failure": lambda number: frame(Failure("Evicted", "x", {}), number, INTERIM),
    "a damaged interim reply": lambda number: frame(Progress(7), number, INTERIM, damage=1),
    "an interim reply with a body": lambda number: frame(Progress(7), number, INTERIM, b"body"),
    "a request of its own": lambda number: frame(Query("x"), 5),
    "a request with a body": lambda number: frame(Query("x"), 5, body=bytes(100_000)),
}


@pytest.mark.parametrize("name", INVALID_REPLIES)
@both_loops
async def test_malformed_reply_closes_connection(name: str) -> None:
    heard: list[Any] = []
    async with raw_server(replies(INVALID_REPLIES[name])) as address, connected(address) as one:
        with pytest.raises(ConnectionLost, match="shard-1 .* ended before"):
            await one.request(
                Query("x"), timeout=5, into=[memoryview(bytearray(4))], on_progress=heard.append
            )
        assert one.closed
    assert heard == []


@pytest.mark.parametrize(
    "make",
    [
        lambda number: b"\xff" * 100,
        lambda number: frame(
            Reply("x"), number, Flags.REPLY | Flags.CHECKED_BODY, b"body", damage=1
        ),
        lambda number: frame(Failure("NotReady", "leaving", {})),
        lambda number: frame(Reply("x"), number, Flags.REPLY)[:-1] + b"",
    ],
    ids=["garbage", "damaged", "farewell", "half"],
)
@both_loops
async def test_closed_connection_fails_requests_with_reason(make: Any) -> None:
    async def serve(raw: Raw) -> None:
        header, _, _ = await raw.read()
        raw.send(make(header.request))
        await raw.writer.drain()

    async with raw_server(serve) as address, connected(address) as connection:
        with pytest.raises(ConnectionLost, match="shard-1 .* ended before"):
            await connection.request(Query("x"), timeout=5, into=[memoryview(bytearray(4))])
        with pytest.raises(ConnectionLost):
            await connection.request(Query("x"), timeout=5)


# Connection limits


@both_loops
async def test_connection_limit_sheds_unauthenticated_clients_first() -> None:
    async with serving(reply_with_size, max_connections=2) as server:
        async with raw_client(server.address, handshake_first=False) as intruder:
            await until(lambda: len(server.connections) == 1)
            async with connected(server.address) as one:
                async with connected(server.address) as two:
                    assert "connections already: try again later" in (await intruder.read())[1].text
                    with pytest.raises(NotReady, match="shard-1 has 2 connections already"):
                        await connect(server.address, YOU, SECRET, timeout=5)
                    for connection in (one, two):
                        await connection.request(Query("x"), timeout=5)
                await until(lambda: len(server.connections) == 1)
                async with connected(server.address) as three:
                    await three.request(Query("x"), timeout=5)
        await until(lambda: server.connections == [])


@both_loops
async def test_unauthenticated_connections_use_little_memory() -> None:
    async with serving(reply_with_size, handshake_timeout=SECONDS) as server:
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(200):
                await stack.enter_async_context(
                    raw_client(server.address, handshake_first=False, tls=False)
                )
            await until(lambda: len(server.connections) == 200)
            held = sum(len(one._receiver._scratch) for one in server.connections)
            assert held <= 200 * 4096
            async with connected(server.address) as connection:
                await connection.request(Query("x"), timeout=5)
        await still_serves(server)


@both_loops
async def test_a_handler_may_close_the_connection_it_serves() -> None:
    async def handler(request: Request) -> Any:
        await request.connection.close()

    async with serving(handler) as server, connected(server.address) as connection:
        with pytest.raises(ParamserverError):
            await connection.request(Query("x"), timeout=5)
