"""A client reaches a shard that starts after it, or that is behind another port."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import paramserver
from paramserver.base import PeerId, connect_to, new_identity
from paramserver.client import forwarding
from paramserver.config import ClusterConfig, PeerConfig
from paramserver.errors import AuthenticationFailed, Unreachable
from paramserver.peer.peer import Peer
from paramserver.rpc import TcpNetwork
from paramserver.rpc.tcp.gateway import relay_connections
from paramserver_kernels.factory import open_optimizer_device
from tests.harness.cluster import until
from tests.harness.zookeeper.server import free_ports

SECONDS = 30.0


def shard(**keys: Any) -> Peer:
    device = partial(open_optimizer_device, "numpy")
    config = PeerConfig(cluster=ClusterConfig(**keys))
    return Peer(config, new_identity("shard"), b"", shard=True, open_optimizer_device=device)


async def use(address: str, **options: Any) -> list[float]:
    async with paramserver.connect(address, timeout=SECONDS, **options) as client:
        table = await client.create_table("t", [1.0, 2.0])
        return list(await table.pull())


@pytest.fixture
def dialed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses to which anyone has tried to connect."""
    addresses = []
    connect = TcpNetwork.connect

    async def record(network: TcpNetwork, address: str, timeout: float) -> Any:
        try:
            return await connect(network, address, timeout)
        finally:
            addresses.append(address)

    monkeypatch.setattr(TcpNetwork, "connect", record)
    return addresses


async def test_a_client_waits_for_its_shard(dialed: list[str]) -> None:
    (port,) = free_ports(1)
    using = asyncio.create_task(use(f"127.0.0.1:{port}"))
    await until(lambda: len(dialed) >= 2)
    async with shard(port=port).running():
        assert await using == [1.0, 2.0]


async def test_a_wrong_address_is_named_after_the_timeout() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(Unreachable, match=rf"^cannot reach {address}: .*tried for 0.3 s\)$"):
            paramserver.connect_sync(address, timeout=0.3)


async def test_a_peer_that_refuses_the_client_is_asked_once(dialed: list[str]) -> None:
    async with shard().running() as peer:
        with pytest.raises(AuthenticationFailed):
            await use(peer.address, cluster="other")
        assert dialed == [peer.address]


async def test_a_shard_advertises_the_port_that_leads_to_it(dialed: list[str]) -> None:
    (inner,) = free_ports(1)
    with socket.create_server(("127.0.0.1", 0)) as published:
        published.setblocking(False)
        outer = f"127.0.0.1:{published.getsockname()[1]}"
        forward = partial(connect_to, "127.0.0.1", inner, timeout=SECONDS)
        async with (
            shard(port=inner, advertise=outer).running() as peer,
            relay_connections(published, forward),
        ):
            assert peer.address == outer
            assert await use(outer) == [1.0, 2.0]
    assert set(dialed) == {outer}


async def test_a_client_falls_back_on_the_address_that_it_was_given() -> None:
    (port,) = free_ports(1)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        async with shard(port=port, advertise=f"127.0.0.1:{closed.getsockname()[1]}").running():
            assert await use(f"127.0.0.1:{port}") == [1.0, 2.0]


class Link:
    def __init__(self, address: str, name: str) -> None:
        self.address = address
        self.remote = PeerId(name, 1)
        self.closed = False

    async def close(self) -> None:
        self.closed = True


class Hosts:
    """A network in which each address leads to a named peer, or to "silence", or is closed."""

    def __init__(self, **peers: str) -> None:
        self.peers = peers
        self.links: list[Link] = []

    async def connect(self, address: str, timeout: float) -> Any:
        if address not in self.peers:
            raise Unreachable(f"cannot reach {address}")
        if self.peers[address] == "silence":
            await asyncio.Event().wait()
        self.links.append(Link(address, self.peers[address]))
        return self.links[-1]

    def dialer(self, seeds: Sequence[str]) -> Any:
        members: Any = [SimpleNamespace(address="inner", id=PeerId("a", 1))]
        return forwarding.ForwardingDialer(self, seeds, lambda: members)


@pytest.mark.parametrize(
    ("inner", "taken"), [("a", "inner"), ("silence", "second"), ("a stranger", "second")]
)
async def test_only_the_member_itself_is_taken(inner: str, taken: str) -> None:
    hosts = Hosts(inner=inner, first="b", second="a")
    link = await hosts.dialer(["first", "second"]).connect("inner", SECONDS)
    assert link.address == taken
    assert [one for one in hosts.links if not one.closed] == [link]


async def test_the_error_names_the_advertised_address() -> None:
    with pytest.raises(Unreachable, match="cannot reach inner"):
        await Hosts(first="b").dialer(["first"]).connect("inner", SECONDS)


async def test_an_address_that_has_worked_fails_at_once() -> None:
    hosts = Hosts(inner="a", first="silence")
    dialer = hosts.dialer(["first"])
    await dialer.connect("inner", SECONDS)
    del hosts.peers["inner"]
    with pytest.raises(Unreachable, match="cannot reach inner"):
        await dialer.connect("inner", SECONDS)
