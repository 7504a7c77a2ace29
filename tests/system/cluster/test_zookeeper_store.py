"""ZooKeeper-specific behavior: chroots, credentials, TLS and misbehaving servers."""

import asyncio
import json
import os
import secrets
import ssl
import struct
import subprocess
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import OPEN_ACL_UNSAFE, make_acl, make_digest_acl

import paramserver
from paramserver.config.sections import ClusterConfig
from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.store.ensemble import open_zookeeper
from paramserver.coordination.store.interface import SessionState
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.store.zookeeper import ZooKeeperCredentials
from paramserver.errors import (
    AuthenticationFailed,
    ConfigurationError,
    Fenced,
    Forbidden,
    NodeExists,
    NotReady,
    Unavailable,
)
from tests.harness.coordination_clusters import put_config
from tests.harness.zookeeper.server import LocalEnsemble, ZooKeeperServer, free_ports

T = 4.0
"""The longest session that the servers allow, so that none expires on a busy machine."""
ME = MemberInfo(name="me", incarnation=7, address="me:1", roles=("shard",))


def config(address: str, **more: Any) -> ClusterConfig:
    return ClusterConfig(
        name="lab", session_timeout=T, zookeeper={"address": address, **more}, generation=3
    )


@asynccontextmanager
async def store(address: str, **more: Any) -> AsyncIterator[CoordinationStore]:
    found = await open_zookeeper(config(address, **more), timeout=30.0)
    try:
        yield found
    finally:
        await found.close()


@pytest.fixture
def path() -> str:
    return f"/test-{secrets.token_hex(4)}/below"


@pytest.fixture
def auth_file(tmp_path: Path) -> Path:
    file = tmp_path / "auth"
    file.write_text("lab:a password\n")
    file.chmod(0o600)
    return file


@pytest.fixture
def self_signed_certificate(tmp_path: Path) -> tuple[Path, Path]:
    """A self-signed certificate for 127.0.0.1, and its key."""
    certificate = tmp_path / "certificate"
    key = tmp_path / "key"
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2"]
    command += ["-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1"]
    command += ["-keyout", str(key), "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True)
    return certificate, key


async def leading(
    found: CoordinationStore, work: Callable[[Coordinator], Coroutine[Any, Any, None]]
) -> None:
    """Register, wait for the term, and do some ``work`` as the leader."""
    coordinator = Coordinator(found, cluster="lab", generation=3)
    task = asyncio.create_task(coordinator.run())
    try:
        await coordinator.members.register(ME)
        election = coordinator.election
        assert await election.changes.until(lambda: election.term is not None, 30.0)
        await work(coordinator)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_another_client_reads_the_tree_as_documented(zookeeper: str, path: str) -> None:
    async def work(coordinator: Coordinator) -> None:
        await put_config(coordinator.records, "run", {"epochs": 3})
        await coordinator.records.put_map({"revision": 1}, -1)
        seen = await asyncio.to_thread(read, zookeeper, f"{path}/lab/3")
        assert seen["members"] == ["me"]
        assert seen["me"]["address"] == seen["leader"]["address"] == "me:1"
        assert seen["config"]["value"] == {"epochs": 3}
        assert seen["map"]["value"] == {"revision": 1}

    async with store(f"{zookeeper}{path}") as found:
        await leading(found, work)


def read(address: str, base: str) -> dict[str, Any]:
    client = KazooClient(address)
    client.start(5)
    try:
        (candidate,) = client.get_children(f"{base}/election")
        return {
            "members": client.get_children(f"{base}/members"),
            "me": json.loads(client.get(f"{base}/members/me")[0]),
            "leader": json.loads(client.get(f"{base}/election/{candidate}")[0]),
            "config": json.loads(client.get(f"{base}/config/run")[0]),
            "map": json.loads(client.get(f"{base}/map")[0]),
        }
    finally:
        client.stop()
        client.close()


async def test_credentials_restrict_znode_access(
    zookeeper: str, path: str, auth_file: Path
) -> None:
    def touch(*auth: str) -> None:
        client = KazooClient(zookeeper, auth_data=[("digest", *auth)] if auth else None)
        client.start(5)
        try:
            for node in (path, f"{path}/lab/3/map"):
                client.set(node, b'{"revision":2}')
        finally:
            client.stop()
            client.close()

    async def work(coordinator: Coordinator) -> None:
        await coordinator.records.put_map({"revision": 1}, -1)
        for wrong in ((), ("lab:another",)):
            with pytest.raises(NoAuthError):
                await asyncio.to_thread(touch, *wrong)
        async with store(f"{zookeeper}{path}") as stranger:
            with pytest.raises(Forbidden, match="auth_file"):
                await stranger.get("/lab/3/map")
        await asyncio.to_thread(touch, "lab:a password")

    async with store(f"{zookeeper}{path}", auth_file=str(auth_file)) as found:
        await leading(found, work)


async def test_znodes_created_without_credentials_are_rejected(
    zookeeper: str, path: str, auth_file: Path
) -> None:
    async def nothing(_: Coordinator) -> None:
        return

    async with store(f"{zookeeper}{path}") as found:
        await leading(found, nothing)
    async with store(f"{zookeeper}{path}", auth_file=str(auth_file)) as found:
        with pytest.raises(AuthenticationFailed, match="created without the cluster's credentials"):
            await leading(found, nothing)


async def test_znodes_created_with_the_same_credentials_are_reused(
    zookeeper: str, path: str, auth_file: Path
) -> None:
    async with store(f"{zookeeper}{path}", auth_file=str(auth_file)) as found:
        await found.create("/a", b"")
    async with store(f"{zookeeper}{path}", auth_file=str(auth_file)) as found:
        with pytest.raises(NodeExists):
            await found.create("/a", b"")


OURS = make_digest_acl("lab", "a password", all=True)
CERTIFICATE = make_acl("x509", "CN=peer", all=True)


@pytest.mark.parametrize(
    ("acl", "guarded"),
    [
        ([OURS], True),
        ([OURS, CERTIFICATE], True),
        ([OURS, make_acl("world", "anyone", read=True)], True),
        ([OURS, make_acl("ip", "0.0.0.0/0", create=True)], False),
        ([make_acl("ip", "0.0.0.0/0", all=True)], False),
        ([make_digest_acl("lab", "another", all=True)], False),
        ([CERTIFICATE], False),
        ([], False),
    ],
)
def test_only_the_credentials_guard_a_node(acl: list[Any], guarded: bool) -> None:
    assert ZooKeeperCredentials("digest", b"lab:a password").guards(acl) == guarded


async def test_credentials_survive_reconnects(tmp_path: Path, auth_file: Path) -> None:
    with LocalEnsemble(tmp_path / "zookeeper", 1, tick=200) as ensemble:
        async with store(f"{ensemble.address}/lab", auth_file=str(auth_file)) as found:
            await found.create("/a", b"")
            (server,) = ensemble.servers
            changed = found.watch("/a", "data")
            await found.get("/a")
            server.kill()
            assert await state(found, SessionState.SUSPENDED)
            server.start()
            assert await found.session.connected(30.0)
            await asyncio.wait_for(changed, 30.0)
            await found.set("/a", b"after a reconnect", 0)
            server.freeze()
            assert await state(found, SessionState.SUSPENDED)
            server.thaw()
            assert await found.session.connected(30.0)
            await found.set("/a", b"after a sleep", 1)


async def state(found: CoordinationStore, wanted: SessionState) -> bool:
    arrived = asyncio.Event()
    leave = found.session.changes.subscribe(
        lambda: arrived.set() if found.session.state is wanted else None
    )
    try:
        if found.session.state is not wanted:
            await asyncio.wait_for(arrived.wait(), 30.0)
    finally:
        leave()
    return True


async def test_client_fails_over_from_a_frozen_server(tmp_path: Path) -> None:
    with LocalEnsemble(tmp_path, 3, tick=200) as ensemble:
        async with store(ensemble.address) as found:
            session = found.session.id
            await found.create("/a", b"")
            # If the frozen server is the ensemble's leader, failover takes longer.
            frozen = next(one for one in ensemble.servers if one.has(session))
            frozen.freeze()
            assert await state(found, SessionState.SUSPENDED)
            assert await found.session.connected(30.0)
            assert (await found.get("/a"))[0] == b""
            frozen.thaw()


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(struct.pack("!i", 1 << 30), id="too long"),
        pytest.param(struct.pack("!i", 8) + b"12345678", id="no record"),
        pytest.param(struct.pack("!i", 100) + b"cut", id="cut off"),
    ],
)
async def test_non_zookeeper_server_is_rejected(answer: bytes) -> None:
    async def lie(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(answer)
        writer.close()

    server = await asyncio.start_server(lie, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(Unavailable, match=f"ZooKeeper 127.0.0.1:{port}"):
            await open_zookeeper(config(f"127.0.0.1:{port}"), timeout=0.5)


@pytest.mark.parametrize(
    ("content", "mode", "words"),
    [("lab:secret", 0o644, "chmod 600"), ("lab", 0o600, "must contain user:password")],
)
async def test_invalid_credentials_file_is_rejected(
    tmp_path: Path, content: str, mode: int, words: str
) -> None:
    file = tmp_path / "auth"
    file.write_text(content)
    file.chmod(mode)
    with pytest.raises(ConfigurationError, match=words):
        await open_zookeeper(config("127.0.0.1:1", auth_file=str(file)), timeout=1.0)
    with pytest.raises(ConfigurationError, match="No such file"):
        await open_zookeeper(config("127.0.0.1:1", auth_file="/nothing"), timeout=1.0)


async def test_invalid_certificate_files_are_rejected(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for path, words in (("/nothing", "No such file"), (str(tmp_path / "pipe"), "it is a pipe")):
        given = config("127.0.0.1:1", tls=True, ca_file=path)
        with pytest.raises(ConfigurationError, match=f"zookeeper.ca_file: {path}: {words}"):
            await open_zookeeper(given, timeout=1.0)


async def test_encrypted_key_is_rejected_without_a_prompt(
    tmp_path: Path, self_signed_certificate: tuple[Path, Path]
) -> None:
    certificate, key = self_signed_certificate
    sealed = tmp_path / "sealed"
    command = ["openssl", "pkey", "-aes256", "-passout", "pass:word", "-in", key, "-out", sealed]
    await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
    given = config("127.0.0.1:1", tls=True, cert_file=str(certificate), key_file=str(sealed))
    with pytest.raises(ConfigurationError, match=r"cluster\.zookeeper: "):
        await open_zookeeper(given, timeout=1.0)


async def test_connection_over_tls(
    zookeeper: str, path: str, self_signed_certificate: tuple[Path, Path]
) -> None:
    certificate, key = self_signed_certificate
    host, _, port = zookeeper.partition(":")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    tasks: set[asyncio.Task[None]] = set()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task)
        there, back = await asyncio.open_connection(host, int(port))
        try:
            await asyncio.gather(copy(reader, back), copy(there, writer))
        finally:
            writer.close()
            back.close()

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while data := await source.read(4096):
            sink.write(data)
        sink.close()

    server = await asyncio.start_server(forward, "127.0.0.1", 0, ssl=context)
    async with server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}{path}"
        async with store(address, tls=True, ca_file=str(certificate)) as found:
            await found.create("/a", b"sealed")
            assert (await found.get("/a"))[0] == b"sealed"
        with pytest.raises(Unavailable, match="certificate"):
            await open_zookeeper(config(address, tls=True), timeout=1.0)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@asynccontextmanager
async def two_peers(address: str) -> AsyncIterator[tuple[Coordinator, Coordinator]]:
    """Run two peers, of which the first leads; neither may end by itself."""
    async with store(address) as one, store(address) as other:
        found = tuple(Coordinator(each, cluster="lab", generation=3) for each in (one, other))
        tasks = []
        for name, coordinator in zip("ab", found, strict=True):
            tasks.append(asyncio.create_task(coordinator.run()))
            await coordinator.members.register(replace(ME, name=name))
            await until(coordinator, lambda one: one.leader() is not None)
        try:
            yield found  # type: ignore[misc]
            assert not any(task.done() for task in tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def until(peer: Coordinator, what: Callable[[Coordinator], object]) -> None:
    """Refresh a peer's election view until the predicate ``what`` holds."""
    async with asyncio.timeout(30.0):
        while not what(peer):
            peer.election._watches.invalidate()
            await peer.changes.until(lambda: bool(what(peer)), 0.1)


def close(zookeeper: str, node: str, data: bytes | None = None, *, closed: bool = True) -> None:
    """Restrict a znode's ACL to another user, or reopen it; optionally overwrite its ``data``."""
    client = KazooClient(zookeeper, auth_data=[("digest", "stranger:word")])
    client.start(5)
    try:
        mine = make_digest_acl("stranger", "word", all=True)
        client.set_acls(node, [mine] if closed else OPEN_ACL_UNSAFE)
        if data is not None:
            client.set(node, data)
    finally:
        client.stop()
        client.close()


async def test_peers_survive_unreadable_znodes(zookeeper: str, path: str) -> None:
    base = f"{path}/lab/3"

    async def closed(node: str, *how: Any, **more: Any) -> None:
        await asyncio.to_thread(close, zookeeper, node, *how, **more)

    async with two_peers(f"{zookeeper}{path}") as (a, b):
        # A foreign znode at the head of the queue is ignored.
        first = f"/lab/3/election/{0:032x}-{0:010d}"
        await a.election._store.create(first, b"")
        await closed(f"{path}{first}")
        for peer in (a, b):
            await until(peer, lambda peer: "denied access to" in peer.faults.get(first, ""))
        leader = b.leader()
        assert leader is not None
        assert (leader.name, a.election.leads) == ("a", True)
        await a.election._store.delete(first, -1)
        # A leader that cannot read its own znode resigns and rejoins the queue.
        await closed(f"{path}{leader.path}")
        with pytest.raises(Fenced):
            await a.records.put_map({"revision": 1}, -1)
        await until(b, lambda b: b.election.leads)
        await until(a, lambda a: a.faults == {} and a.leader() == b.leader())
        # With the election unreadable, there is no leader and no busy polling.
        await closed(f"{base}/election")
        for peer in (a, b):
            await until(peer, lambda peer: "cannot determine the leader" in str(peer.faults))
            await until(peer, lambda peer: not peer.election._watches._stale.is_set)
            assert (peer.election.term, peer.leader()) == (None, None)
        await closed(f"{base}/election", closed=False)
        await until(b, lambda b: b.election.leads)
        # A member whose znode is unreadable remains a member.
        gone: list[object] = []
        b.members.changes.subscribe(lambda: "a" in b.members.current or gone.append(1))
        await closed(f"{base}/members/a", b"junk")
        await until(b, lambda b: "lab/3/members/a" in str(b.faults) or b.faults == {})
        await until(b, lambda b: b.faults == {} and b.members.current["a"] == a.members.own_info)
        assert not gone


async def test_leader_overwrites_an_unreadable_outcome(zookeeper: str, path: str) -> None:
    async def work(coordinator: Coordinator) -> None:
        records = coordinator.records
        for closed in (False, True):
            await records.put_outcome("run", {"closed": closed})
            await asyncio.to_thread(close, zookeeper, f"{path}/lab/3/outcomes/run", b"junk")
            assert await records.get_outcome("run") is None
        await records.put_outcome("run", {"status": "failed"})
        assert await records.get_outcome("run") == {"status": "failed"}

    async with store(f"{zookeeper}{path}") as found:
        await leading(found, work)


async def test_connect_names_the_limit_on_connections_within_its_timeout(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    server = ZooKeeperServer(tmp_path, port, tick=200, more=["maxClientCnxns=1"])
    await asyncio.to_thread(server.start)
    try:
        await asyncio.to_thread(server.wait)
        cluster = ClusterConfig(zookeeper={"address": server.address})
        first = await open_zookeeper(cluster, timeout=10)
        with pytest.raises(NotReady, match="after 1 s: .*maxClientCnxns"):
            async with paramserver.connect(zookeeper=server.address, timeout=1):
                pass
        await first.close()
    finally:
        await asyncio.to_thread(server.kill)
