"""DNS lookups are independent, and a host is reached at any of its addresses."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest

from paramserver.base.hosts import LOOKUP_PATIENCE, connect_to, resolve_host

HERE = "127.0.0.1"
FULL = "127.0.0.2"
NAMES = {"two": [FULL, HERE], "one": [HERE], "slow": [HERE]}


class Resolver:
    """A fake resolver that blocks on the name ``silent`` until ``answers`` is set."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.answers = threading.Event()

    def getaddrinfo(
        self, host: str, port: int, *, type: int, flags: int = 0
    ) -> list[tuple[object, ...]]:
        if flags & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "no number")
        self.asked.append(host)
        if host in ("silent", "slow"):
            self.answers.wait(10)
        if host not in NAMES:
            raise socket.gaierror(socket.EAI_NONAME, "no such host")
        return [(socket.AF_INET, type, 6, "", (address, port)) for address in NAMES[host]]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    found = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", found.getaddrinfo)
    monkeypatch.setattr("paramserver.base.hosts._answers", {})
    yield found
    found.answers.set()
    # Callers share a lookup in progress, so the next test must not inherit one.
    for thread in threading.enumerate():
        if thread.name.startswith("resolve "):
            thread.join(10)


async def test_ip_address_resolves_to_itself() -> None:
    assert [one.name[0] for one in await resolve_host("127.0.0.1")] == ["127.0.0.1"]
    assert [one.name[0] for one in await resolve_host("::1")] == ["::1"]


async def test_hung_lookup_does_not_block_other_names(resolver: Resolver) -> None:
    silent = [asyncio.create_task(resolve_host("silent")) for _ in range(20)]
    await asyncio.sleep(0)
    async with asyncio.timeout(5):
        assert [one.name[0] for one in await resolve_host("one")] == [HERE]
    silent.pop().cancel()
    assert resolver.asked.count("silent") == 1, "all callers share one lookup"
    resolver.answers.set()
    found = await asyncio.gather(*silent, return_exceptions=True)
    assert {type(one) for one in found} == {socket.gaierror}


async def test_slow_lookup_gives_way_to_the_previous_answer(resolver: Resolver) -> None:
    with pytest.raises(TimeoutError):
        await connect_to("slow", 1, timeout=0.01)
    resolver.answers.set()
    await resolve_host("slow", 1)
    resolver.answers.clear()
    async with asyncio.timeout(5):
        assert [one.name for one in await resolve_host("slow", 1)] == [(HERE, 1)]


@pytest.mark.parametrize(
    ("code", "is_kept"), [(socket.EAI_NONAME, False), (socket.EAI_AGAIN, True)]
)
async def test_previous_answer_outlasts_an_outage_but_not_its_name(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch, code: int, is_kept: bool
) -> None:
    def fail(host: str, port: int, *, type: int, flags: int = 0) -> None:
        if not flags:
            resolver.answers.wait(10)
        raise socket.gaierror(code, "failed")

    await resolve_host("one")
    monkeypatch.setattr(socket, "getaddrinfo", fail)
    assert await resolve_host("one")
    resolver.answers.set()
    with contextlib.suppress(socket.gaierror):
        while await resolve_host("one"):  # until the lookup has failed
            pass
    resolver.answers.clear()
    lookup = asyncio.create_task(resolve_host("one"))
    await asyncio.wait({lookup}, timeout=5 if is_kept else 3 * LOOKUP_PATIENCE)
    assert lookup.cancel() != is_kept, "only a lookup without a previous answer is still waiting"


@pytest.fixture
def port() -> Iterator[int]:
    """A port that accepts on `HERE`, but hangs on `FULL` because its backlog is full."""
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
async def test_unresponsive_address_falls_back_to_next(port: int) -> None:
    connected = await connect_to("two", port, timeout=5)
    assert connected.getpeername()[0] == HERE
    connected.close()


@pytest.mark.usefixtures("resolver")
async def test_refused_connection_is_reported() -> None:
    with socket.socket() as closed:
        closed.bind((HERE, 0))
        with pytest.raises(ConnectionRefusedError):
            await connect_to("one", closed.getsockname()[1], timeout=5)


async def test_timeout_includes_dns_lookup(resolver: Resolver) -> None:
    with pytest.raises(TimeoutError):
        await connect_to("silent", 1, timeout=0.05)
    assert resolver.asked == ["silent"]
