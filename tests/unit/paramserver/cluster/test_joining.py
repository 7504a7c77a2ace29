"""The address that a peer advertises; `tests.system.process.test_two_hosts` uses real interfaces."""

import asyncio
import contextlib
import socket
from typing import Any

import pytest

from paramserver.base import hosts
from paramserver.cluster.joining import advertised_host, register
from paramserver.config.sections import ClusterConfig, ZooKeeperConfig
from paramserver.coordination.member_info import MemberInfo
from paramserver.errors import ConfigurationError, NotReady
from tests.harness.wire import in_virtual_time

ROUTES = {"far": "10.0.0.5", "here": "127.0.0.1", "named": "10.1.0.5", "198.51.100.1": "10.2.0.5"}


@pytest.mark.parametrize(
    ("keys", "join", "name", "advertised"),
    [
        ({"host": "127.0.0.1"}, "far:1", "named", "127.0.0.1"),
        ({"host": "10.9.0.5", "advertise": "b.example"}, None, "named", "b.example"),
        ({"advertise": "b.example"}, "far:1", "named", "b.example"),
        ({"advertise": "b.example:7001", "port": 7000}, None, "named", "b.example"),
        ({}, "far:1", "named", "10.0.0.5"),
        ({"zookeeper": ZooKeeperConfig(address="here,unknown,far")}, None, "named", "10.0.0.5"),
        ({}, "here:1", "named", "10.1.0.5"),
        ({}, None, "named", "10.1.0.5"),
        ({}, None, "here", "10.2.0.5"),
        ({}, "unknown:1", "unknown", "10.2.0.5"),
        ({"host": "::"}, "far:1", "named", "named"),
    ],
)
async def test_advertised_host(
    monkeypatch: pytest.MonkeyPatch,
    keys: dict[str, object],
    join: str | None,
    name: str,
    advertised: str,
) -> None:
    def local_address(host: str, family: int, interface: str) -> str:
        if host not in ROUTES or family != socket.AF_INET:
            raise OSError("no route")
        return ROUTES[host]

    monkeypatch.setattr(hosts, "local_address", local_address)
    monkeypatch.setattr(socket, "gethostname", lambda: name)
    cluster = ClusterConfig.model_validate({"host": "0.0.0.0", "insecure": True, **keys})
    assert await advertised_host(cluster, join) == advertised


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("b.example.", "b.example.", None),
        ("10.0.0.5:7001", "10.0.0.5", 7001),
        ("fd00::5", "fd00::5", None),
        ("[fd00::5]", "fd00::5", None),
        ("[fd00::5]:7001", "fd00::5", 7001),
    ],
)
def test_advertise_takes_a_host_with_or_without_a_port(
    text: str, host: str, port: int | None
) -> None:
    cluster = ClusterConfig(advertise=text)
    assert (cluster.advertise_host, cluster.advertise_port) == (host, port)


@pytest.mark.parametrize(
    "text",
    [
        *("0.0.0.0", "::", "[::]:7001", "0.0.0.0:7001", "7001", "10.0.0.256", "[]", "[::1"),
        *("b:", ":7001", "b:0", "b:65536", "b:http", "b:1:2", "tcp://b:7001", "a,b", "a b", "b/"),
    ],
)
def test_advertise_refuses_what_nobody_can_connect_to(text: str) -> None:
    with pytest.raises(ValueError, match="advertise"):
        ClusterConfig(advertise=text)


async def test_an_advertised_port_needs_a_fixed_port_behind_it() -> None:
    with pytest.raises(ConfigurationError, match="cluster.advertise: b:7001 .* cluster.port"):
        await advertised_host(ClusterConfig(advertise="b:7001"), None)


class FakeMembers:
    """A member list in which ``other`` stays for the given number of seconds."""

    def __init__(self, other: MemberInfo, seconds: float) -> None:
        self._other = other
        self._until = asyncio.get_running_loop().time() + seconds
        self.registered: list[MemberInfo] = []

    async def read(self) -> list[MemberInfo]:
        return [self._other] if asyncio.get_running_loop().time() < self._until else []

    async def register(self, info: MemberInfo) -> None:
        self.registered.append(info)


@pytest.mark.parametrize(
    ("role", "stays", "refused"), [("shard", 99, True), ("shard", 5, False), ("worker", 99, False)]
)
@in_virtual_time
async def test_address_of_a_live_shard_is_refused(role: str, stays: float, refused: bool) -> None:
    other = MemberInfo(name="other", incarnation=1, address="ubuntu:7000", roles=[role])
    me = MemberInfo(name="me", incarnation=2, address="ubuntu:7000", roles=["worker"])
    members: Any = FakeMembers(other, stays)
    refusal = pytest.raises(NotReady, match="other advertises ubuntu:7000 too")
    with refusal if refused else contextlib.nullcontext():
        await register(me, members, session_timeout=4.0)
    assert members.registered == ([] if refused else [me])
