"""On loopback, a server without a secret serves only the user who runs it."""

from __future__ import annotations

import os
import socket
from unittest import mock

import pytest

from paramserver.base import connect_to
from paramserver.config import join_address, split_address
from paramserver.errors import AuthenticationFailed
from paramserver.operating_system import owns_tcp_socket
from paramserver.rpc.tcp.gateway import Gateway, Routes, relay_connections
from tests.harness.wire import SECRET, Query, both_loops, connected, echo, serving

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="NOT ROOT: no other user was tried")


def socket_of_nobody(address: str) -> socket.socket:
    """Return a connection that the kernel attributes to another user."""
    os.seteuid(NOBODY)
    try:
        sock = socket.socket()
    finally:
        os.seteuid(0)
    sock.connect(split_address(address))
    sock.setblocking(False)
    return sock


class OtherUser(Routes):
    async def connect(self, address: str, timeout: float) -> socket.socket:
        return socket_of_nobody(address)


@needs_root
@both_loops
async def test_only_the_owner_is_served() -> None:
    async with serving(echo, secret=b"") as server:
        with pytest.raises(AuthenticationFailed, match="only the user who started it"):
            async with connected(server.address, secret=b"", routes=OtherUser(b"")):
                pass
        async with connected(server.address, secret=b"") as connection:
            await connection.request(Query("x"), timeout=5)


@needs_root
async def test_a_secret_admits_another_user() -> None:
    async with (
        serving(echo) as server,
        connected(server.address, routes=OtherUser(SECRET)) as connection,
    ):
        await connection.request(Query("x"), timeout=5)


@needs_root
async def test_a_gateway_lends_its_user_to_no_other() -> None:
    locate = mock.AsyncMock(return_value=None)
    async with serving(echo, secret=b"", gateway=Gateway(b"", locate, 5.0)) as gateway:
        directly = mock.AsyncMock(side_effect=lambda address, _: socket_of_nobody(address))
        with (
            mock.patch("paramserver.rpc.tcp.gateway._connect_directly", directly),
            pytest.raises(OSError, match="does not reach"),
        ):
            await Routes(b"", gateway.address).connect("127.0.0.1:1", 5.0)
    locate.assert_not_called()


async def test_the_owner_is_served_through_a_tunnel() -> None:
    async with serving(echo, secret=b"") as server:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setblocking(False)
            target = split_address(server.address)
            async with (
                relay_connections(listener, lambda: connect_to(*target, timeout=5.0)),
                connected(join_address(*listener.getsockname()), secret=b"") as connection,
            ):
                await connection.request(Query("x"), timeout=5)


@pytest.mark.parametrize("is_linux", [True, False])
@pytest.mark.parametrize(
    ("host", "dialed"),
    [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("::1", "::1")],
)
def test_a_socket_has_an_owner_until_it_is_closed(host: str, dialed: str, is_linux: bool) -> None:
    try:
        socket.create_server(("::1" if ":" in dialed else host, 0), family=family(dialed)).close()
    except OSError:
        pytest.skip("NO IPv6 on loopback")
    with (
        mock.patch("paramserver.operating_system.IS_LINUX", is_linux),
        mock.patch("psutil.pids", return_value=[os.getpid()]),
        socket.create_server((host, 0), family=family(host)) as listener,
        socket.create_connection((dialed, listener.getsockname()[1])) as client,
        listener.accept()[0] as accepted,
    ):
        ends = accepted.getpeername()[:2], accepted.getsockname()[:2]
        assert owns_tcp_socket(*ends)
        client.close()
        assert not owns_tcp_socket(*ends), "Linux lists a closed socket as root's"


def family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
