"""One-way network partitions between peers.

Each peer advertises a `PartitionProxy`, which identifies the connecting peer. As with TCP
retransmission, data and EOF are delivered once the partition heals. No connection can be opened in
the meantime, because the handshake needs both directions.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Iterable
from typing import Any

from paramserver.rpc.wire.frames import HANDSHAKE_LIMITS, HEADER_SIZE, parse_header
from paramserver.rpc.wire.messages import Hello
from paramserver.rpc.wire.registry import decode
from tests.harness.faults.proxy import Proxy
from tests.harness.zookeeper.server import free_ports

CHUNK = 1 << 18


class Partitions:
    """The blocked directions, as (sender, receiver) pairs of peer names."""

    def __init__(self) -> None:
        self._cut: set[tuple[str, str]] = set()
        self._healed = asyncio.Event()
        self._healed.set()

    def __repr__(self) -> str:
        return f"<Partitions {sorted(self._cut)}>"

    def cut(self, directions: Iterable[tuple[str, str]]) -> None:
        """Block traffic for each (sender, receiver) pair."""
        self._cut.update(directions)
        self._healed.clear()

    def heal(self) -> None:
        """Unblock all traffic."""
        self._cut.clear()
        self._healed.set()

    @contextlib.asynccontextmanager
    async def between(self, *names: str) -> AsyncIterator[dict[str, dict[str, Any]]]:
        """Start a proxy per peer; yield each peer's ``cluster.port`` and ``cluster.advertise``."""
        overrides: dict[str, dict[str, Any]] = {}
        async with contextlib.AsyncExitStack() as stack:
            for number, (name, port) in enumerate(zip(names, free_ports(len(names)), strict=True)):
                advertise = f"127.0.1.{number + 1}"
                proxy = PartitionProxy(name, self, f"127.0.0.1:{port}", port, host=advertise)
                await proxy.start()
                stack.push_async_callback(proxy.close)
                overrides[name] = {"port": port, "advertise": advertise}
            yield overrides

    async def until_reachable(self, sender: str, receiver: str) -> None:
        """Wait until traffic from ``sender`` to ``receiver`` is not blocked."""
        while (sender, receiver) in self._cut:
            await self._healed.wait()


class PartitionProxy(Proxy):
    """A proxy for the peer ``name`` at ``target`` that holds back partitioned traffic."""

    def __init__(
        self, name: str, partitions: Partitions, target: str, port: int, *, host: str
    ) -> None:
        super().__init__(target, port, host=host)
        self._name = name
        self._partitions = partitions

    def _forwarders(
        self,
        reader: asyncio.StreamReader,
        upstream: asyncio.StreamWriter,
        upstream_reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> tuple[Coroutine[Any, Any, None], Coroutine[Any, Any, None]]:
        caller: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        return self._forward_requests(reader, upstream, caller), self._forward_replies(
            upstream_reader, writer, caller
        )

    async def _forward_requests(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, caller: asyncio.Future[str]
    ) -> None:
        """Identify the caller from its first frame, then forward its data."""
        head = await source.readexactly(HEADER_SIZE)
        header = parse_header(head, HANDSHAKE_LIMITS)
        meta = await source.readexactly(header.meta)
        hello = decode(header.kind, meta)
        assert isinstance(hello, Hello)
        await self._partitions.until_reachable(self._name, hello.name)
        await self._partitions.until_reachable(hello.name, self._name)
        caller.set_result(hello.name)
        sink.write(head + meta)
        await self._relay(source, sink, hello.name, self._name)

    async def _forward_replies(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, caller: asyncio.Future[str]
    ) -> None:
        await self._relay(source, sink, self._name, await caller)

    async def _relay(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, sender: str, receiver: str
    ) -> None:
        """Forward bytes until either side closes and the partition lets the other side notice."""
        while True:
            try:
                chunk = await source.read(CHUNK)
            except ConnectionError:
                chunk = b""
            await self._partitions.until_reachable(sender, receiver)
            if not chunk:
                return
            try:
                sink.write(chunk)
                await sink.drain()
            except ConnectionError:
                await self._partitions.until_reachable(receiver, sender)
                return
