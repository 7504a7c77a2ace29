"""Hosts are found by name, whatever other names do, and reached at any of their addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest

from paramserver.base.hosts import connect_to, resolve_host

HERE, FULL = "127.0.0.1", "127.0.0.2"
NAMES = {"two": [FULL, HERE], "one": [HERE]}


class Resolver:
    """Stands in for the system's: it does not answer for the name ``silent`` until it is let."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.answers = threading.Event()

    def getaddrinfo(
        self, host: str, port: int, *, type: int, flags: int = 0
    ) -> list[tuple[object, ...]]:
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "no number")
        self.asked.append(host)
        if host == "silent":
            self.answers.wait(10)
        if host not in NAMES:
            raise socket.gaierror(socket.EAI_NONAME, "no such host")
        return [(socket.AF_INET, type, 6, "", (address, port)) for address in NAMES[host]]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    found = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", found.getaddrinfo)
    yield found
    found.answers.set()


async def test_an_address_is_its_own() -> None:
    assert [one.name[0] for one in await resolve_host("127.0.0.1")] == ["127.0.0.1"]
    assert [one.name[0] for one in await resolve_host("::1")] == ["::1"]


async def test_a_name_without_an_answer_holds_up_no_other(resolver: Resolver) -> None:
    silent = [asyncio.create_task(resolve_host("silent")) for _ in range(20)]
    await asyncio.sleep(0)
    async with asyncio.timeout(5):
        assert [one.name[0] for one in await resolve_host("one")] == [HERE]
    silent.pop().cancel()
    assert resolver.asked.count("silent") == 1, "all wait for one look-up"
    resolver.answers.set()
    found = await asyncio.gather(*silent, return_exceptions=True)
    assert {type(one) for one in found} == {socket.gaierror}


@pytest.fixture
def port() -> Iterator[int]:
    """A port at which `HERE` answers, and `FULL` does not: its queue has no room."""
    with socket.socket() as listener, socket.socket() as full, contextlib.ExitStack() as stack:
        listener.bind((HERE, 0))
        listener.listen()
        found = int(listener.getsockname()[1])
        full.bind((FULL, found))
        full.listen(0)
        for _ in range(4):
            waits = stack.enter_context(socket.socket())
            waits.setblocking(False)
            waits.connect_ex((FULL, found))
        yield found


@pytest.mark.usefixtures("resolver")
async def test_a_silent_address_does_not_hide_the_next(port: int) -> None:
    connected = await connect_to("two", port, timeout=5)
    assert connected.getpeername()[0] == HERE
    connected.close()


@pytest.mark.usefixtures("resolver")
async def test_a_host_that_refuses_does_so() -> None:
    with socket.socket() as closed:
        closed.bind((HERE, 0))
        with pytest.raises(ConnectionRefusedError):
            await connect_to("one", closed.getsockname()[1], timeout=5)


async def test_the_timeout_includes_the_look_up(resolver: Resolver) -> None:
    with pytest.raises(TimeoutError):
        await connect_to("silent", 1, timeout=0.05)
    assert resolver.asked == ["silent"]
