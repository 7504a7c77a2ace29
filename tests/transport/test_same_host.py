"""Local peers of the same user connect over a Unix socket named after the address."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest

from paramserver.errors import AuthenticationFailed
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp import same_host
from paramserver.rpc.tcp.network import TcpNetwork
from tests.harness.wire import YOU, Query, Reply, both_loops, connected, echo, serving

OTHER_USER_CLIENT = """
import os, socket, sys
os.setgroups([]); os.setgid(65534); os.setuid(65534)
found = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
found.settimeout(5)
found.connect(b"\\0paramserver/" + sys.argv[1].encode())
sys.stdout.buffer.write(found.recv(1 << 16))
"""


def address_of(request: Request[Query]) -> Response:
    connection = request.connection
    return Response(Reply(getattr(connection, "address", "")))


@both_loops
async def test_local_client_uses_unix_socket() -> None:
    async with serving(address_of) as server:
        async with connected(server.address) as connection:
            assert not (await connection.request(Query("x"), timeout=5)).word.startswith("unix:")
        await server.announce(server.address)
        async with connected(server.address) as connection:
            assert (await connection.request(Query("x"), timeout=5)).word.startswith("unix:")
            assert connection.address == server.address, "errors name the advertised address"
    assert same_host.connect(server.address) is None, "the name is removed with its server"


@both_loops
async def test_large_bodies_round_trip_over_unix_socket() -> None:
    body = os.urandom(3_000_000)
    found = bytearray(len(body))
    async with serving(echo) as server:
        await server.announce(server.address)
        async with connected(server.address) as connection:
            await connection.request(Query("x"), [body], timeout=20, into=[memoryview(found)])
    assert found == body


@both_loops
async def test_unix_socket_requires_the_secret() -> None:
    async with serving(echo) as server:
        await server.announce(server.address)
        with pytest.raises(AuthenticationFailed):
            await TcpNetwork(YOU, b"another secret").connect(server.address, 5.0)


@both_loops
async def test_socket_name_conflict_falls_back_to_tcp() -> None:
    async with serving(address_of) as one, serving(address_of) as other:
        await one.announce("10.0.0.1:7000")
        await other.announce("10.0.0.1:7000")
        async with connected(other.address) as connection:
            assert not (await connection.request(Query("x"), timeout=5)).word.startswith("unix:")


@pytest.mark.skipif(os.geteuid() != 0, reason="NOT ROOT: no process of another user was tried")
@both_loops
async def test_a_process_of_another_user_is_rejected() -> None:
    async with serving(echo) as server:
        await server.announce(server.address)
        intruder = await asyncio.create_subprocess_exec(
            sys.executable, "-c", OTHER_USER_CLIENT, server.address, stdout=subprocess.PIPE
        )
        said, _ = await asyncio.wait_for(intruder.communicate(), 20)
    assert b"peers of another user connect over TCP" in said
