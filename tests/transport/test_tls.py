"""TCP is encrypted and mutually authenticated, with the secret or with a site's certificates."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import ssl
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from paramserver.config.sections import TlsConfig
from paramserver.errors import AuthenticationFailed, ConfigurationError, ConnectionLost, Unreachable
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.connection import MAX_IN_FLIGHT
from paramserver.rpc.tcp.dial import connect
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.tcp.tls.credentials import Credentials, _derived_contexts, load_credentials
from paramserver.rpc.tcp.tls.session import CHUNK_SIZE, MAX_BURST, READ_SIZE
from paramserver.rpc.wire.handshake import ClientHandshake, ServerHandshake
from tests.harness.certificates import Authority, invalid_certificates
from tests.harness.faults.interceptor import ATTACKS, Attack, Interceptor
from tests.harness.process import environment
from tests.harness.wire import (
    ME,
    SECONDS,
    SECRET,
    YOU,
    Query,
    Raw,
    Reply,
    both_loops,
    connected,
    echo,
    frame,
    raw_client,
    raw_server,
    reply_with_size,
    serving,
    until,
)

MIB = 1 << 20
BODY = b"the weights, " * 10_000


def never(request: Request) -> Response:
    raise SystemExit(f"{request.message} was served")  # not an error that becomes a reply


async def pipe(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    """Copy until either end fails, then close the sink."""
    try:
        while data := await source.read(MIB):
            sink.write(data)
    except OSError:
        pass
    finally:
        sink.transport.abort()


# A man in the middle


@pytest.mark.parametrize("secret", [SECRET, b""], ids=["secret", "insecure"])
@both_loops
async def test_tunnel_between_loopback_addresses_sees_no_plaintext(secret: bytes) -> None:
    """Both ends see a loopback address, as with `ssh -L`."""
    async with serving(echo, secret=secret) as server:
        await server.announce(server.address)
        proxy = Interceptor(server.address)
        found = bytearray(len(BODY))
        async with connected(await proxy.start(), secret=secret) as connection:
            await connection.request(Query("a word"), [BODY], timeout=30, into=[memoryview(found)])
        await proxy.close()
    assert found == BODY
    for text in (b"the weights", b"a word", b"worker-1", b"shard-1", b"north"):
        assert proxy.saw(text) == (not secret)


@pytest.mark.parametrize("from_client", [True, False], ids=["request", "reply"])
@pytest.mark.parametrize("attack", ATTACKS)
@both_loops
async def test_tampering_closes_connection(attack: Attack, from_client: bool) -> None:
    served: list[bytes] = []

    def handler(request: Request) -> Response:
        served.append(bytes(request.body))
        return echo(request)

    async with serving(handler) as server:
        proxy = Interceptor(server.address)
        into = [memoryview(bytearray(len(BODY)))]
        async with connected(await proxy.start()) as connection:
            proxy.attack = attack, from_client
            with pytest.raises(ConnectionLost):
                await connection.request(Query("x"), [BODY], timeout=SECONDS, into=into)
        await proxy.close()
    assert proxy.attack is None
    assert served == ([] if from_client else [BODY])


@both_loops
async def test_plaintext_client_is_refused_even_with_the_secret() -> None:
    async with (
        serving(never) as server,
        raw_client(server.address, handshake_first=False, tls=False) as raw,
    ):
        raw.send(frame(ClientHandshake(YOU, SECRET, 5.0).hello))
        assert (await raw.read())[1].code == "AuthenticationFailed"
        assert await raw.rest() == b""


@both_loops
async def test_client_never_falls_back_to_plaintext() -> None:
    async def answer_in_plaintext(raw: Raw) -> None:
        hello = ClientHandshake(YOU, SECRET, 5.0).hello
        raw.send(frame(ServerHandshake(ME, SECRET, 5.0).receive(hello)))
        await raw.rest()

    async with raw_server(answer_in_plaintext, handshake_first=False, tls=False) as address:
        with pytest.raises(AuthenticationFailed, match=f"{address} answered without TLS"):
            await connect(address, YOU, SECRET, timeout=SECONDS)


@pytest.mark.parametrize("weakness", ["TLS 1.2", "no certificate"])
@both_loops
async def test_weaker_tls_is_refused(weakness: str) -> None:
    if weakness == "TLS 1.2":
        context = _derived_contexts.__wrapped__((SECRET,)).client  # not the shared one
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE

    def greet(port: int) -> None:
        with (
            socket.create_connection(("127.0.0.1", port), SECONDS) as raw,
            context.wrap_socket(raw) as tls,
        ):
            tls.recv(1)

    async with serving(never) as server:
        with pytest.raises(ssl.SSLError, match=r"PROTOCOL_VERSION|CERTIFICATE_REQUIRED"):
            await asyncio.to_thread(greet, int(server.address.rpartition(":")[2]))


@pytest.mark.parametrize("site", [False, True], ids=["secret", "certificates"])
@pytest.mark.parametrize("unix_end", ["client", "server"])
@both_loops
async def test_forwarded_unix_socket_does_not_pass_as_same_host(
    unix_end: str, site: bool, tmp_path: Path
) -> None:
    """A tunnel with a Unix socket at one end cannot make the other end accept plaintext."""
    path = str(tmp_path / "socket")
    tls = Authority(tmp_path).issue("a") if site else None
    secret = b"" if site else SECRET
    host = f"unix:{path}" if unix_end == "server" else "127.0.0.1"

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if unix_end == "server":
            replies, requests = await asyncio.open_unix_connection(path)
        else:
            replies, requests = await asyncio.open_connection(*server.address.split(":"))
        await asyncio.gather(pipe(reader, requests), pipe(replies, writer))

    async with serving(never, host=host, secret=secret, tls=tls) as server:
        if unix_end == "server":
            tunnel = await asyncio.start_server(forward, "127.0.0.1", 0)
            address = f"127.0.0.1:{tunnel.sockets[0].getsockname()[1]}"
        else:
            tunnel = await asyncio.start_unix_server(forward, path)
            address = f"unix:{path}"
        async with tunnel:
            with pytest.raises(AuthenticationFailed):
                await connect(address, YOU, secret, tls=tls, timeout=SECONDS)


@both_loops
async def test_certificate_without_the_secret_cannot_relay(tmp_path: Path) -> None:
    site = Authority(tmp_path)
    insider = load_credentials(b"", site.issue("insider")).contexts()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = server.address.split(":")
        replies, requests = await asyncio.open_connection(host, port, ssl=insider.client)
        await asyncio.gather(pipe(reader, requests), pipe(replies, writer))

    async with (
        serving(never, tls=site.issue("shard")) as server,
        await asyncio.start_server(relay, "127.0.0.1", 0, ssl=insider.server) as middle,
    ):
        address = f"127.0.0.1:{middle.sockets[0].getsockname()[1]}"
        with pytest.raises(AuthenticationFailed, match="different secrets"):
            await connect(address, YOU, SECRET, tls=site.issue("worker"), timeout=SECONDS)


# Credentials


@both_loops
async def test_mismatched_credentials_are_explained(tmp_path: Path) -> None:
    site = {"secret": b"", "tls": Authority(tmp_path).issue("a")}
    secret: dict[str, Any] = {"secret": SECRET}
    nothing: dict[str, Any] = {"secret": b""}
    for client, server, text in (
        (nothing, secret, "has a secret, and the client was given none"),
        (secret, nothing, "has no secret, and the client was given one"),
        (nothing, site, "requires a certificate, and the client has none"),
        (secret, site, "set cluster.tls on both, or on neither"),
        (site, secret, "rejected the certificate of the peer at .* check cluster.tls"),
        (site, site | secret, "has a secret, and worker-1 was given none"),
    ):
        async with serving(never, **server) as one:
            with pytest.raises(AuthenticationFailed, match=text):
                await connect(one.address, YOU, timeout=SECONDS, **client)


@pytest.mark.parametrize("unix", [False, True], ids=["TCP", "same host"])
@both_loops
async def test_wrong_or_expired_certificate_is_refused(unix: bool, tmp_path: Path) -> None:
    site = Authority(tmp_path)
    valid = site.issue("valid")
    for words, invalid in invalid_certificates(site, tmp_path).items():
        for client, server in ((invalid, valid), (valid, invalid)):
            async with serving(never, secret=b"", tls=server) as one:
                if unix:
                    await one.announce(one.address)
                with pytest.raises(AuthenticationFailed, match=f"rejected the cert.*({words})"):
                    await connect(one.address, YOU, b"", tls=client, timeout=SECONDS)


@pytest.mark.parametrize("unix", [False, True], ids=["TCP", "same host"])
@both_loops
async def test_certificates_keep_shared_memory_on_one_host(unix: bool, tmp_path: Path) -> None:
    site = Authority(tmp_path)
    found = bytearray(len(BODY))
    async with serving(echo, secret=b"", tls=site.issue("shard")) as server:
        if unix:
            await server.announce(server.address)
        async with connected(server.address, secret=b"", tls=site.issue("worker")) as client:
            for _ in range(2):
                await client.request(Query("x"), [BODY], timeout=30, into=[memoryview(found)])
            for end in (client, *server.connections):
                assert (end._tls is None) == (end._shm_reader is not None) == unix
        with pytest.raises(AuthenticationFailed, match="requires a certificate"):
            await connect(server.address, YOU, b"", timeout=SECONDS)
    assert found == BODY


@both_loops
async def test_renewed_certificate_is_used_without_a_restart(tmp_path: Path) -> None:
    site = Authority(tmp_path)
    client = site.issue("worker")
    own = site.issue("shard", (-2, -1))
    async with serving(reply_with_size, secret=b"", tls=own) as server:
        with pytest.raises(AuthenticationFailed, match="expired"):
            await connect(server.address, YOU, b"", tls=client, timeout=SECONDS)
        site.issue("shard")
        async with connected(server.address, secret=b"", tls=client):
            pass
        (tmp_path / "shard.key").write_text("half written")
        async with connected(server.address, secret=b"", tls=client):
            pass


def test_renewed_certificate_is_loaded_after_a_shortage_of_files(tmp_path: Path) -> None:
    """Anyone who can connect can cause one."""
    site = Authority(tmp_path)
    credentials = Credentials(b"", site.issue("shard"))
    old = credentials.contexts()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    (tmp_path / "shard.key").unlink()
    site.issue("shard")
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        during = credentials.contexts()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert during is old
    assert credentials.contexts().certificate != old.certificate


def test_invalid_certificate_files_are_named(tmp_path: Path) -> None:
    site = Authority(tmp_path)
    valid = site.issue("a")
    other = site.issue("b")
    (text := tmp_path / "text").write_text("no PEM")
    os.mkfifo(fifo := tmp_path / "fifo")
    for key, path, words in (
        ("ca_file", tmp_path / "missing", "No such file"),
        ("ca_file", text, "no certificate"),
        ("ca_file", fifo, "pipe"),
        ("cert_file", text, "not in PEM format"),
        ("cert_file", fifo, "pipe"),
        ("key_file", other.key_file, "not the unencrypted key of"),
        ("key_file", site.file, "accessible to other users"),
    ):
        with pytest.raises(ConfigurationError, match=f"^cluster.tls.{key}: {path}: .*{words}"):
            TcpNetwork(ME, b"", valid.model_copy(update={key: path}))
    with pytest.raises(ValueError, match="set ca_file, cert_file and key_file"):
        TlsConfig(ca_file=site.file)


SAME_HOST = """
import asyncio, sys
import paramserver.peer.peer
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity

async def main():
    network = TcpNetwork(Identity("north", "a", 1), b"s" * 32)
    address, server = await network.listen("127.0.0.1", 0, print, ReceiveBudget())
    await server.announce(address)
    await network.connect(address, 30)
    await server.close(30)

asyncio.run(main())
assert "cryptography" not in sys.modules
"""


def test_one_machine_does_not_import_cryptography() -> None:
    subprocess.run([sys.executable, "-c", SAME_HOST], env=environment(), check=True)


# Backpressure


@both_loops
async def test_stalled_reader_costs_no_memory_and_is_detected() -> None:
    """The body is neither copied nor reported as sent, as it would be by asyncio's TLS."""
    # untouched pages are not resident
    body = bytes(200 * MIB)
    released = asyncio.Event()
    memory = psutil.Process().memory_info
    async with (
        serving(lambda _: Response(Reply("x"), [body], released.set)) as server,
        raw_client(server.address) as raw,
    ):
        (connection,) = server.connections
        before = memory().rss
        sender = connection._sender
        transport = connection._transport
        raw.send(frame(Query("x"), 1))
        await until(lambda: transport.get_write_buffer_size() > 0)
        await until(lambda: not sender.made_progress())
        assert sender.buffered > 150 * MIB
        assert memory().rss - before < 50 * MIB
        assert not released.is_set()
        connection._start_liveness_checks(0.05, 1)
        await released.wait()
        assert "has stopped reading" in str(connection._close_reason)


@both_loops
async def test_requests_beyond_the_limit_stay_in_the_kernel() -> None:
    """Each finished request resumes reading, but makes room for only one more."""
    turns = asyncio.Semaphore(0)
    started = []

    async def serve(request: Request) -> Response:
        started.append(None)
        await turns.acquire()
        return reply_with_size(request)

    async with serving(serve) as server, raw_client(server.address) as raw:
        (connection,) = server.connections
        raw.send(b"".join(frame(Query("x" * 1000), number) for number in range(1, 4000)))
        for count in range(MAX_IN_FLIGHT, MAX_IN_FLIGHT + 20):
            await until(lambda count=count: len(started) >= count)
            turns.release()
        assert connection._tls._incoming.pending < 2 * READ_SIZE


@both_loops
async def test_close_sends_the_queued_plaintext(monkeypatch: pytest.MonkeyPatch) -> None:
    """The last chunk is small, so that the kernel accepts it within ``resume_writing``."""
    monkeypatch.setattr("paramserver.rpc.tcp.frame_stream.CLOSE_TIMEOUT", SECONDS)
    body = os.urandom(CHUNK_SIZE + 10)
    async with serving(never) as server, raw_client(server.address) as raw:
        (connection,) = server.connections
        sock = connection._transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        connection._respond(1, Response(Reply("x"), [body]))
        assert connection._tls._queue
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MIB)
        _, (_, _, received) = await asyncio.gather(connection.close(), raw.read())
        assert received == body
        assert connection.ended.done()


@both_loops
async def test_large_body_does_not_monopolize_the_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("paramserver.rpc.tcp.tls.session.MAX_BURST", MAX_BURST // 256)
    async with serving(reply_with_size) as server, connected(server.address) as connection:
        sent = connection._sender.sent
        request = asyncio.create_task(connection.request(Query("x"), [bytes(MIB)], timeout=30))
        await asyncio.sleep(0)
        assert 0 < connection._sender.sent - sent < MIB // 2
        assert await request == Reply("x", MIB)


@both_loops
async def test_corrupt_handshake_is_retryable() -> None:
    async def garbage(raw: Raw) -> None:
        raw.send(b"\x16\x03\x03\x00\x04junk")
        await raw.rest()

    async with raw_server(garbage, handshake_first=False, tls=False) as address:
        with pytest.raises(Unreachable, match="the TLS handshake failed"):
            await connect(address, YOU, SECRET, timeout=SECONDS)
