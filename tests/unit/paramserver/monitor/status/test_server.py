"""The status server, tested with a real HTTP client on a real port."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import re
import resource
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import ClientSession
from prometheus_client.openmetrics.parser import (
    text_string_to_metric_families as parse_openmetrics,
)
from prometheus_client.parser import text_string_to_metric_families
from yarl import URL

from paramserver.base.hosts import reachable_address
from paramserver.config.keyring import Keyring
from paramserver.config.secrets import read_status_tokens
from paramserver.config.sections import StatusConfig
from paramserver.errors import AddressInUse, NotReady
from paramserver.monitor.status import server as server_module
from paramserver.monitor.status.server import MAX_CONNECTIONS, StatusServer
from tests.harness.virtual_time import takes
from tests.harness.wire import in_virtual_time
from tests.unit.paramserver.monitor.status.raw_client import connect, exchange, open_socket, raw_get
from tests.unit.paramserver.monitor.status.test_metrics import document as peer_document

PATHS = ("/", "/status", "/metrics", "/livez", "/readyz", "/events")


@dataclass
class Peer:
    """The status that the server under test serves."""

    document: dict[str, Any] = field(default_factory=peer_document)
    ready: tuple[str, str] = ("ok", "ok")


@pytest.fixture
def peer() -> Peer:
    return Peer()


@pytest.fixture
async def server(peer: Peer) -> AsyncIterator[StatusServer]:
    server = StatusServer(lambda: peer.document, lambda: peer.ready)
    await server.start("127.0.0.1", 0)
    yield server
    await server.close()


@pytest.fixture
async def client(server: StatusServer) -> AsyncIterator[ClientSession]:
    timeout = aiohttp.ClientTimeout(total=10)
    async with ClientSession(f"http://{server.address}", timeout=timeout) as session:
        yield session


async def test_port_0_is_resolved_in_the_address(server: StatusServer) -> None:
    assert server.address is not None
    host, port = server.address.split(":")
    assert host == "127.0.0.1"
    assert int(port) > 0
    expected = f"<StatusServer at {server.address}, 0 of 128 connections, 0 subscribers>"
    assert repr(server) == expected


async def test_status_is_one_line_of_valid_json(client: ClientSession, peer: Peer) -> None:
    peer.document = {
        "version": 3,
        "run": {"loss": math.nan, "ok": (1, math.inf, 2.5)},
        "é": "\ud800",
    }
    async with client.get("/status") as response:
        assert response.status == 200
        assert response.content_type == "application/json"
        body = await response.read()
    assert json.loads(body) == {
        "version": 3,
        "run": {"loss": None, "ok": [1, None, 2.5]},
        "é": "\ud800",
    }
    assert b"\n" not in body


async def test_page_is_self_contained(client: ClientSession) -> None:
    for path, content_type in (
        ("/", "text/html"),
        ("/static/page.js", "text/javascript"),
        ("/static/dom.js", "text/javascript"),
        ("/static/text.js", "text/javascript"),
        ("/static/page.css", "text/css"),
        ("/static/icon.svg", "image/svg+xml"),
    ):
        async with client.get(path) as response:
            assert response.status == 200
            assert response.content_type == content_type
            text = await response.text()
        # The only external URL allowed is the SVG namespace, which is never fetched.
        assert "//" not in text.replace('xmlns="http://www.w3.org/2000/svg"', "").replace(
            "// ", ""
        ).replace("`http://${host}", "")
        assert "<style" not in text
        assert "onclick" not in text


async def test_metrics_parse(client: ClientSession) -> None:
    async with client.get("/metrics") as response:
        assert response.status == 200
        assert response.headers["Content-Type"].startswith("text/plain; version=")
        names = {family.name for family in text_string_to_metric_families(await response.text())}
    assert {"paramserver_members", "process_cpu_seconds", "process_open_fds"} <= names
    accept = {"Accept": "application/openmetrics-text; version=1.0.0"}
    async with client.get("/metrics", headers=accept) as response:
        assert response.content_type == "application/openmetrics-text"
        same = {family.name for family in parse_openmetrics(await response.text())}
    # Only OpenMetrics has an info type; the text format uses a gauge with the suffix _info.
    assert same - {"paramserver_peer"} == names - {"paramserver_peer_info"}


async def test_servers_in_one_process_have_separate_metrics(client: ClientSession) -> None:
    other = StatusServer(lambda: peer_document(members={}), lambda: ("ok", "ok"))
    address = await other.start("127.0.0.1", 0)
    try:
        async with client.get(f"http://{address}/metrics") as response:
            assert "\nparamserver_members 0.0\n" in await response.text()
        async with client.get("/metrics") as response:
            assert "\nparamserver_members 3.0\n" in await response.text()
    finally:
        await other.close()


async def test_livez(client: ClientSession, peer: Peer) -> None:
    peer.ready = ("not ready", "starting")
    async with client.get("/livez") as response:
        assert (response.status, await response.text()) == (200, "ok\n")


@pytest.mark.parametrize(
    ("ready", "status", "text"),
    [
        (("ok", "whatever"), 200, "ok\n"),
        (
            ("degraded", "the coordinator\nis down"),
            200,
            "degraded: the coordinator is down\n",
        ),
        (("not ready", "starting"), 503, "not ready: starting\n"),
    ],
)
async def test_readyz(
    client: ClientSession, peer: Peer, ready: tuple[str, str], status: int, text: str
) -> None:
    peer.ready = ready
    async with client.get("/readyz") as response:
        assert (response.status, await response.text()) == (status, text)


async def test_readyz_lists_problems_runs_and_checkpoints_only_with_the_token() -> None:
    tables = {f"t{age}": {"checkpoint_age": 200.0 * age, "rows": {}} for age in range(30)}
    document: dict[str, object] = {
        "health": {
            "problems": [{"message": "first"}, {"message": "second"}],
            "checkpoints": {"a": {"age": 130.0, "saved": True}},
        },
        "runs": [{"name": "a", "waits_for": None}, {"name": "b", "waits_for": "a worker"}],
        "queue": [{"name": "c", "waits_for": "memory"}],
        "map": {"tables": {**tables, "volatile": {"checkpoint_age": None, "rows": {}}}},
    }
    server = StatusServer(lambda: document, lambda: ("degraded", "first"))
    address = await server.start("127.0.0.1", 0, tokens=lambda: ["right"])
    try:
        async with ClientSession(f"http://{address}", raise_for_status=True) as session:
            assert await (await session.get("/readyz?token=wrong")).text() == "degraded: first\n"
            lines = (await (await session.get("/readyz?token=right")).text()).splitlines()
    finally:
        await server.close()
    assert lines[:6] == [
        "degraded: first",
        "also: second",
        "run a: active, last checkpoint 2 min ago",
        "run b: waiting for a worker",
        "run c: queued (1 of 1), waiting for memory",
        "table t29: last checkpoint 1 h 36 min ago",
    ]
    assert lines[20:] == ["15 more tables"]


async def test_head_is_allowed_except_on_events(client: ClientSession) -> None:
    for path in PATHS:
        async with client.head(path) as response:
            assert response.status == (405 if path == "/events" else 200)
            assert await response.read() == b""


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"])
async def test_other_methods_are_405(client: ClientSession, method: str) -> None:
    for path in (*PATHS, "/static/page.js", "/nowhere"):
        async with client.request(method, path, data=b"x") as response:
            assert response.status == 405
            assert response.headers["Allow"] == ("GET" if path == "/events" else "GET,HEAD")


@pytest.mark.parametrize(
    "path", ["/nowhere", "/static/", "/static/../server.py", "/static/page.html"]
)
async def test_other_paths_are_404(client: ClientSession, path: str) -> None:
    async with client.get(path) as response:
        assert response.status == 404


@pytest.mark.parametrize("path", [*PATHS, "/static/page.js", "/nowhere"])
async def test_foreign_host_is_403(client: ClientSession, path: str) -> None:
    async with client.get(path, headers={"Host": "rebound.example"}) as response:
        assert response.status == 403
        text = await response.text()
    assert text.count("\n") == 1
    assert "rebound" not in text


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1:1", "[::1]:80", "LOCALHOST:65535"])
async def test_loopback_hosts_are_allowed_on_any_port(client: ClientSession, host: str) -> None:
    async with client.get("/livez", headers={"Host": host}) as response:
        assert response.status == 200


@pytest.mark.parametrize("advertise", ["b.example", None])
async def test_wildcard_host_advertises_a_reachable_address(advertise: str | None) -> None:
    server = StatusServer(dict, lambda: ("ok", "ok"))
    address = await server.start("0.0.0.0", 0, advertise)
    name, port = address.split(":")
    try:
        assert name == (advertise or reachable_address())
        async with (
            ClientSession(f"http://127.0.0.1:{port}") as client,
            client.get("/metrics", headers={"Host": address}) as response,
        ):
            assert response.status == 200
    finally:
        await server.close()


@pytest.mark.parametrize("hosts", ["", "Host: localhost\r\nHost: rebound.example\r\n"])
async def test_missing_or_duplicate_host_header_is_rejected(
    server: StatusServer, hosts: str
) -> None:
    assert server.address is not None
    host, port = server.address.split(":")
    async with asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(f"GET /status HTTP/1.1\r\n{hosts}Connection: close\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
        await writer.wait_closed()
    assert response.split()[1] in (b"400", b"403")


async def test_every_response_has_security_headers(client: ClientSession) -> None:
    foreign = {"Host": "rebound.example"}
    requests = [(path, {}) for path in (*PATHS, "/static/page.js", "/nowhere")] + [("/", foreign)]
    for path, headers in requests:
        async with client.get(path, headers=headers) as response:
            policy = response.headers["Content-Security-Policy"]
            assert "default-src 'none'" in policy
            assert "unsafe" not in policy
            assert response.headers["X-Content-Type-Options"] == "nosniff"
            assert response.headers["Cache-Control"] == "no-store"
            assert response.headers["X-Frame-Options"] == "DENY"
            assert response.headers["Server"] == "paramserver"
            assert "Access-Control-Allow-Origin" not in response.headers


@pytest.mark.parametrize(
    "text",
    [
        b"nonsense\r\n\r\n",
        b"GET\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /a b HTTP/1.1\r\n\r\n",
        b"GET /\xff HTTP/1.1\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\n",  # TLS
        b"GET / HTTP/1.1\r\nHost : localhost\r\n\r\n",
        b"GET / HTTP/1.1\r\nno field\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\n folded: yes\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\x00b\r\n\r\n",
        b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"X: y\r\n" * 5_000 + b"\r\n",
    ],
)
async def test_malformed_request_leaks_no_information(server: StatusServer, text: bytes) -> None:
    with await open_socket(server) as sock:
        response = await exchange(sock, text)
    head, _, body = response.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 400 Bad Request\r\n")
    assert b"\r\nServer: paramserver\r\n" in head
    assert b"\r\nX-Content-Type-Options: nosniff\r\n" in head
    assert body == b"malformed HTTP request\n"
    assert not re.search(rb"python|aiohttp|\d\.\d+\.\d", response, re.IGNORECASE)


async def test_pipelined_requests_are_served_in_order(server: StatusServer) -> None:
    one = b"GET /livez?x=1 HTTP/1.1\r\nhost:localhost\r\n"
    with await open_socket(server) as sock:
        response = await exchange(sock, (one + b"\r\n") * 3 + one + b"Connection: close\r\n\r\n")
    assert response.count(b"HTTP/1.1 200 OK\r\n") == 4
    assert response.endswith(b"\r\n\r\nok\n")
    with await open_socket(server) as sock:  # HTTP/1.0, as from an old proxy
        assert (await exchange(sock, b"GET /livez HTTP/1.0\r\nHost: localhost\r\n\r\n")).endswith(
            b"ok\n"
        )


async def test_internal_error_is_logged_but_not_sent(
    server: StatusServer, peer: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    peer.document = {"version": object()}
    with await open_socket(server) as sock:
        assert await exchange(sock, b"GET /status HTTP/1.1\r\nHost: localhost\r\n\r\n") == b""
    assert "HTTP request failed" in caplog.text


async def test_new_connection_evicts_idle_ones_but_not_streams(server: StatusServer) -> None:
    subscriber = await open_socket(server)
    assert b"200 OK" in await raw_get(subscriber, "/events")
    socks = [await open_socket(server) for _ in range(3 * MAX_CONNECTIONS)]
    assert b"200 OK" in await raw_get(socks[-1], "/livez")
    assert await raw_get(socks[0], "/livez") == b"", "the oldest idle connection was closed"
    assert int(repr(server).split()[3]) <= MAX_CONNECTIONS
    async with asyncio.timeout(10):
        assert b"data: " in await asyncio.get_running_loop().sock_recv(subscriber, 4096)
    for sock in (subscriber, *socks):
        sock.close()


async def test_connection_limit_follows_the_fd_limit() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (240, limits[1]))
    server = StatusServer(dict, lambda: ("ok", "ok"))
    try:
        await server.start("127.0.0.1", 0)
        assert "0 of 30 connections" in repr(server)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        await server.close()


async def test_port_in_use_raises(server: StatusServer) -> None:
    assert server.address is not None
    port = int(server.address.split(":")[1])
    other = StatusServer(dict, lambda: ("ok", "ok"))
    with pytest.raises(AddressInUse, match=rf"at 127.0.0.1:{port}: .* set status.port") as caught:
        await other.start("127.0.0.1", port)
    assert caught.value.exit_code == 3
    await other.close()


@pytest.mark.parametrize("host", ["192.0.2.1", "no-such-host.invalid"])
async def test_foreign_bind_address_raises(host: str) -> None:
    server = StatusServer(dict, lambda: ("ok", "ok"))
    with pytest.raises(NotReady, match=r"set status\.host") as caught:
        await server.start(host, 0)
    assert not isinstance(caught.value, AddressInUse)


async def test_host_name_is_bound_at_one_address() -> None:
    server = StatusServer(lambda: {"version": 3}, lambda: ("ok", "ok"))
    address = await server.start("localhost", 0)
    try:
        async with ClientSession() as session, session.get(f"http://{address}/status") as response:
            assert response.status == 200
    finally:
        await server.close()


async def test_ipv6_address_has_brackets() -> None:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("no IPv6 loopback here: the address in brackets goes untested")
    server = StatusServer(lambda: {"version": 3}, lambda: ("ok", "ok"))
    address = await server.start("::1", 0)
    try:
        assert address.startswith("[::1]:")
        async with ClientSession() as session, session.get(f"http://{address}/status") as response:
            assert response.status == 200
    finally:
        await server.close()


async def test_close_frees_the_port_and_is_idempotent() -> None:
    server = StatusServer(dict, lambda: ("ok", "ok"))
    await server.close()
    server = StatusServer(dict, lambda: ("ok", "ok"))
    address = await server.start("127.0.0.1", 0)
    await server.close()
    await server.close()
    again = StatusServer(dict, lambda: ("ok", "ok"))
    assert await again.start("127.0.0.1", int(address.split(":")[1])) == address
    await again.close()


async def test_accept_retries_after_fd_exhaustion(
    server: StatusServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server_module, "ACCEPT_RETRY_INTERVAL", 0.01)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as sock:
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            await connect(sock, server)
            async with asyncio.timeout(10):
                while "Too many open files" not in caplog.text:
                    await asyncio.sleep(0)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert b"200 OK" in await raw_get(sock, "/livez")


@pytest.mark.parametrize("iterations", [0, 1, 2, 5, 100, 2000])
async def test_close_during_accept(iterations: int) -> None:
    server = StatusServer(dict, lambda: ("ok", "ok"))
    address = await server.start("127.0.0.1", 0)
    host, port = address.split(":")
    async with asyncio.timeout(10):
        reader, writer = await asyncio.open_connection(host, int(port))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await server.close()
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == b""
        writer.close()
    again = StatusServer(dict, lambda: ("ok", "ok"))
    assert await again.start(host, int(port)) == address
    await again.close()


@in_virtual_time
async def test_close_takes_under_a_second_with_stalled_clients(peer: Peer) -> None:
    server = StatusServer(lambda: peer.document, lambda: peer.ready)
    host, port = (await server.start("127.0.0.1", 0)).split(":")
    sent = (
        b"",
        b"GET /status HT",
        b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999\r\n\r\nx",
        b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n",
    )
    writers = []
    async with asyncio.timeout(10):
        for data in sent:
            reader, writer = await asyncio.open_connection(host, int(port))
            writers.append(writer)
            writer.write(data)
            if data.endswith(b"\r\n\r\n"):
                await reader.readuntil(b"\r\n\r\n")
        with takes(less_than=1.0):
            await server.close()
        for writer in writers:
            writer.close()


async def test_token_is_required_except_for_probes(peer: Peer) -> None:
    server = StatusServer(lambda: peer.document, lambda: peer.ready)
    address = await server.start("127.0.0.1", 0, tokens=lambda: ["right"])

    async def status(path: str, **headers: str) -> int:
        async with ClientSession() as session:
            url = URL(f"http://{address}{path}", encoded=True)
            async with session.get(url, headers=headers) as response:
                return response.status

    try:
        for path in ("/", "/status", "/metrics", "/events"):
            for wrong in ("", "?token=", "?token=righ", "?token=%C3%A9", "?token=%FF"):
                assert await status(path + wrong) == 401
            for header in ("Bearer", "Bearer wrong", "Basic right", "right"):
                assert await status(path, Authorization=header) == 401
            assert await status(f"{path}?token=right") == 200
            assert await status(path, Authorization="Bearer right") == 200
        for path in ("/livez", "/readyz", "/static/page.js"):
            assert await status(path) == 200
        assert await status("/static/../status") == 404
    finally:
        await server.close()


async def test_token_follows_a_rotation_of_the_secret(peer: Peer, tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "secret", [b"old", b"new"])
    tokens = read_status_tokens(StatusConfig(), keyring)
    old, new = tokens()
    server = StatusServer(lambda: peer.document, lambda: peer.ready)
    address = await server.start("127.0.0.1", 0, tokens=tokens)
    try:
        async with ClientSession(f"http://{address}") as session:
            assert (await session.get(f"/status?token={new}")).status == 200
            stream = await session.get(f"/events?token={old}")
            assert stream.status == 200
            keyring.replace((b"new",))
            async with asyncio.timeout(30):
                await stream.read()  # until the stream ends
            assert (await session.get(f"/status?token={old}")).status == 401
            assert (await session.get(f"/status?token={new}")).status == 200
    finally:
        await server.close()
