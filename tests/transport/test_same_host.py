"""Peers of one machine and user talk over a Unix socket that they find by the peer's address."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest

from paramserver.errors import AuthenticationFailed
from paramserver.transport.requests import Request, Response
from paramserver.transport.tcp import same_host
from paramserver.transport.tcp.network import TcpNetwork
from tests.harness.wire import YOU, Ask, Told, both_loops, connected, echo, serving

STRANGER = """
import os, socket, sys
os.setgroups([]); os.setgid(65534); os.setuid(65534)
found = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
found.settimeout(5)
found.connect(b"\\0paramserver/" + sys.argv[1].encode())
sys.stdout.buffer.write(found.recv(1 << 16))
"""


def address_of(request: Request[Ask]) -> Response:
    connection = request.connection
    return Response(Told(getattr(connection, "address", "")))


@both_loops
async def test_a_process_of_this_machine_takes_the_unix_socket() -> None:
    async with serving(address_of) as server:
        async with connected(server.address) as connection:
            assert not (await connection.request(Ask("x"), timeout=5)).word.startswith("unix:")
        await server.announce(server.address)
        async with connected(server.address) as connection:
            assert (await connection.request(Ask("x"), timeout=5)).word.startswith("unix:")
            assert connection.address == server.address, "errors name the address that is known"
    assert same_host.connect(server.address) is None, "the name went with its server"


@both_loops
async def test_large_bodies_travel_both_ways_over_it() -> None:
    body = os.urandom(3_000_000)
    found = bytearray(len(body))
    async with serving(echo) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            await connection.request(Ask("x"), [body], timeout=20, into=[memoryview(found)])
    assert found == body


@both_loops
async def test_the_secret_counts_there_too() -> None:
    async with serving(echo) as server:
        await server.announce(server.address)
        with pytest.raises(AuthenticationFailed):
            await TcpNetwork(YOU, b"another secret").connect(server.address, 5.0)


@both_loops
async def test_a_name_that_is_taken_leaves_tcp() -> None:
    async with serving(address_of) as one, serving(address_of) as other:
        await one.announce("10.0.0.1:7000")
        await other.announce("10.0.0.1:7000")
        async with connected(other.address) as connection:
            assert not (await connection.request(Ask("x"), timeout=5)).word.startswith("unix:")


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT ROOT: no process of another user was tried")
@both_loops
async def test_a_process_of_another_user_is_refused() -> None:
    async with serving(echo) as server:
        await server.announce(server.address)
        stranger = await asyncio.create_subprocess_exec(
            sys.executable, "-c", STRANGER, server.address, stdout=subprocess.PIPE
        )
        said, _ = await asyncio.wait_for(stranger.communicate(), 20)
    assert b"peers of another user connect over TCP" in said
