"""Links between peers that are cut one way: a peer is heard and hears nothing, or the reverse.

Each peer is announced at a `PeerWay`, which knows who connects. As with packets that a network loses,
nothing is lost for good: what was sent arrives when the cut ends, and so does the end of a connection.
Nobody can open a connection meanwhile, since that takes both ways.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Iterable
from typing import Any

from paramserver.wire.frames import HANDSHAKE_LIMITS, HEADER_SIZE, parse_header
from paramserver.wire.messages.handshake import Hello
from paramserver.wire.registry import decode
from tests.harness.faults.proxy import Proxy
from tests.harness.zookeeper.server import free_ports

CHUNK = 1 << 18


class Cuts:
    """The ways that are cut, as pairs of names: who speaks, and who does not hear it."""

    def __init__(self) -> None:
        self._cut: set[tuple[str, str]] = set()
        self._whole = asyncio.Event()
        self._whole.set()

    def __repr__(self) -> str:
        return f"<Cuts {sorted(self._cut)}>"

    def cut(self, ways: Iterable[tuple[str, str]]) -> None:
        """Let nothing pass from the first of each pair to the second."""
        self._cut.update(ways)
        self._whole.clear()

    def mend(self) -> None:
        """Let everything pass again."""
        self._cut.clear()
        self._whole.set()

    @contextlib.asynccontextmanager
    async def between(self, *names: str) -> AsyncIterator[dict[str, dict[str, Any]]]:
        """Open a way to each peer; yield their options ``cluster.port`` and ``cluster.advertise``."""
        places: dict[str, dict[str, Any]] = {}
        async with contextlib.AsyncExitStack() as stack:
            for number, (name, port) in enumerate(zip(names, free_ports(len(names)), strict=True)):
                advertise = f"127.0.1.{number + 1}"
                way = PeerWay(name, self, f"127.0.0.1:{port}", port, host=advertise)
                await way.start()
                stack.push_async_callback(way.close)
                places[name] = {"port": port, "advertise": advertise}
            yield places

    async def until_heard(self, speaker: str, listener: str) -> None:
        """Wait until one peer hears another."""
        while (speaker, listener) in self._cut:
            await self._whole.wait()


class PeerWay(Proxy):
    """The way to the peer ``name`` at ``target``, for as long as ``cuts`` leaves it open."""

    def __init__(self, name: str, cuts: Cuts, target: str, port: int, *, host: str) -> None:
        super().__init__(target, port, host=host)
        self._name = name
        self._cuts = cuts

    def _ways(
        self,
        reader: asyncio.StreamReader,
        there: asyncio.StreamWriter,
        back: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        caller: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        return self._ask(reader, there, caller), self._answer(back, writer, caller)

    async def _ask(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, caller: asyncio.Future[str]
    ) -> None:
        """Learn from the first frame who connects, and pass on what that one sends."""
        head = await source.readexactly(HEADER_SIZE)
        header = parse_header(head, HANDSHAKE_LIMITS)
        meta = await source.readexactly(header.meta)
        hello = decode(header.kind, meta)
        assert isinstance(hello, Hello)
        await self._cuts.until_heard(self._name, hello.name)
        await self._cuts.until_heard(hello.name, self._name)
        caller.set_result(hello.name)
        sink.write(head + meta)
        await self._carry(source, sink, hello.name, self._name)

    async def _answer(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, caller: asyncio.Future[str]
    ) -> None:
        await self._carry(source, sink, self._name, await caller)

    async def _carry(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, speaker: str, listener: str
    ) -> None:
        """Pass bytes on until the speaker's end, or the listener's, has travelled too."""
        while True:
            try:
                chunk = await source.read(CHUNK)
            except ConnectionError:
                chunk = b""
            await self._cuts.until_heard(speaker, listener)
            if not chunk:
                return
            try:
                sink.write(chunk)
                await sink.drain()
            except ConnectionError:
                await self._cuts.until_heard(listener, speaker)
                return
