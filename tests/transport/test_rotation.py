"""Connections while the secret is rotated: they survive it, unless they know only the old secret."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from paramserver.config.keyring import Keyring, fingerprint
from paramserver.errors import AuthenticationFailed, ConnectionLost
from paramserver.rpc.tcp.connection import Connection
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.wire.messages import Reauthenticate
from tests.harness.certificates import Authority
from tests.harness.keyrings import NEW, OLD, PHASES, new_keyring, write_secrets
from tests.harness.wire import (
    SECONDS,
    Query,
    both_loops,
    connected,
    reply_with_size,
    serving,
    until,
)

Route = tuple[bool, dict[str, Any]]
"""Whether connections use a Unix socket, and the options of both ends."""


@pytest.fixture(params=["TCP", "same host", "TCP, certificates", "same host, certificates"])
def route(request: pytest.FixtureRequest, tmp_path: Path) -> Route:
    options = {"tls": Authority(tmp_path).issue("a")} if "certificates" in request.param else {}
    return "same host" in request.param, options


@pytest.fixture(autouse=True)
def _reload_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.config.keyring.RELOAD_INTERVAL", 0.005)


@contextlib.asynccontextmanager
async def listening(keyring: Keyring, route: Route) -> AsyncIterator[Server]:
    async with serving(reply_with_size, secret=keyring, **route[1]) as server:
        if route[0]:
            await server.announce(server.address)
        yield server


async def edit(keyring: Keyring, secrets: Sequence[bytes]) -> None:
    """Write a keyring's file, and wait until the keyring has noticed by itself."""
    write_secrets(keyring.path, secrets)
    await until(lambda: keyring.secrets == tuple(secrets))


async def ask(connection: Connection) -> None:
    await connection.request(Query("x"), timeout=SECONDS)


def fingerprints(secrets: Sequence[bytes]) -> list[str]:
    return [*map(fingerprint, secrets)]


@both_loops
async def test_each_end_must_accept_the_others_primary_secret(route: Route, tmp_path: Path) -> None:
    strangers = [(b"x" * 32, b"y" * 32), (b"x" * 32, OLD)]
    for ours, theirs in product([*PHASES, *strangers], PHASES):
        client = new_keyring(tmp_path / "client", ours)
        refused = pytest.raises(AuthenticationFailed, match="hold different secrets")
        async with listening(new_keyring(tmp_path / "server", theirs), route) as server:
            with contextlib.nullcontext() if ours[0] in theirs and theirs[0] in ours else refused:
                async with connected(server.address, secret=client, **route[1]) as connection:
                    await ask(connection)


@pytest.mark.parametrize("first", ["client", "server"])
@both_loops
async def test_rotation_closes_only_the_connections_of_the_old_secret(
    route: Route, first: str, tmp_path: Path
) -> None:
    ours, theirs = (new_keyring(tmp_path / name, [OLD]) for name in ("client", "server"))
    async with (
        listening(theirs, route) as server,
        connected(server.address, secret=ours, **route[1]) as client,
        connected(server.address, secret=OLD, **route[1]) as intruder,
    ):
        served, _ = server.connections
        # A claim to hold the new secret is not enough.
        intruder._send(Reauthenticate(bytes(32), fingerprints([NEW])), 0, 0)
        ends = [(ours, served), (theirs, client)]
        for phase in PHASES[1:]:
            await ask(intruder)
            for keyring, remote in ends if first == "client" else reversed(ends):
                await edit(keyring, phase)
                await until(lambda: remote.remote_fingerprints == fingerprints(phase))  # noqa: B023
                await ask(client)
        await until(lambda: intruder.closed)
        with pytest.raises(ConnectionLost, match="no longer accepts the secret of worker-1"):
            await ask(intruder)
        assert server.client_fingerprints() == [("worker-1", fingerprints([NEW]))]
        with pytest.raises(AuthenticationFailed, match="hold different secrets"):
            async with connected(server.address, secret=OLD, **route[1]):
                pass


@both_loops
async def test_client_leaves_a_server_with_a_removed_secret(tmp_path: Path) -> None:
    ours = new_keyring(tmp_path / "client", [OLD, NEW])
    async with (
        serving(reply_with_size, secret=OLD) as server,
        connected(server.address, secret=ours) as client,
    ):
        await edit(ours, [NEW, OLD])
        await ask(client)  # although the server cannot verify the new proof
        await edit(ours, [NEW])
        await until(lambda: client.closed)


@both_loops
async def test_client_that_missed_the_rotation_catches_up(route: Route, tmp_path: Path) -> None:
    ours = new_keyring(tmp_path / "client", [OLD])
    theirs = new_keyring(tmp_path / "server", [NEW])
    async with listening(theirs, route) as server:
        for wrong in (NEW[:40], b"short"):
            write_secrets(ours.path, [wrong])
            with pytest.raises(AuthenticationFailed):
                async with connected(server.address, secret=ours, **route[1]):
                    pass
            assert ours.secrets == (OLD,)
        write_secrets(ours.path, [NEW])
        async with connected(server.address, secret=ours, **route[1]) as client:
            await ask(client)
        assert ours.secrets == (NEW,)


@both_loops
async def test_file_is_followed_only_while_it_is_needed(tmp_path: Path) -> None:
    keyring = new_keyring(tmp_path / "secret", [OLD])
    async with serving(reply_with_size, secret=keyring) as server:
        await edit(keyring, [NEW, OLD])  # no connection is open
        async with connected(server.address, secret=keyring):
            pass
    await until(lambda: not keyring._polling)
