"""The rows of ``wire`` that publish weights to readers, against Redis with ``SET`` and ``GET``.

Both sides have two replicas, and the writer waits for both. Redis's readers are spread over its two
servers. Its clients send from and receive into NumPy arrays, without the copies of a client library.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from paramserver.base.arrays import Floats, aligned
from paramserver.client.connect import Client
from paramserver.errors import NotReady
from scripts.benchmarks.harness import redis_server
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import Contender, compare
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.cluster import client_role, shard_role

SIZE = 25_000_000
QUICK_SIZE = 1_000_000
READERS = 4
REPLICAS = 2
VERSIONS = 4
"""The number of versions that are published in a round."""
VERSIONS_WHILE_FROZEN = 30
"""The number of versions that are published in a round of the case with a frozen reader."""
LOCAL = Case("publish/four-readers", "ms", target=1.0)
TCP = Case("publish/four-readers-tcp", "ms", target=1.0)
FROZEN = Case("publish/frozen-reader", "ms", target=0.95)


async def run(settings: Settings, reporter: Reporter) -> None:
    """Compare with Redis over Unix sockets and over TCP, and then freeze a reader."""
    for case in filter(reporter.selects, (LOCAL, TCP)):
        if redis_server.is_installed(reporter):
            async with Children("publishing", settings) as children:
                ours = Broadcast(await _start_ours(children, READERS, tcp=case is TCP))
                redis = Broadcast(await _start_redis(children, tcp=case is TCP))
                await compare(reporter, "wire", [case], ours, {"redis": redis}, settings.rounds)
    if reporter.selects(FROZEN):
        async with Children("publishing", settings) as children:
            clients = await _start_ours(children, 1, tcp=False)
            frozen = WriterAlone(clients, freezes=True)
            idle = WriterAlone(clients, freezes=False)
            await compare(reporter, "wire", [FROZEN], frozen, {"no reader": idle}, settings.rounds)


async def _start_ours(children: Children, readers: int, *, tcp: bool) -> list[BenchProcess]:
    first, *_ = await children.start_shards(REPLICAS, tcp=tcp)
    return [await children.start("ours", address=first.address) for _ in range(1 + readers)]


async def _start_redis(children: Children, *, tcp: bool) -> list[BenchProcess]:
    ports = []
    addresses = list[str | int]()
    for index in range(REPLICAS):
        with socket.create_server(("127.0.0.1", 0)) as free:
            ports.append(free.getsockname()[1])
        options = f"--bind 127.0.0.1 --port {ports[-1]} --repl-diskless-sync-delay 0"
        options += " --client-output-buffer-limit replica 0 0 0"
        options += f" --replicaof 127.0.0.1 {ports[0]}" if index else ""
        server = redis_server.serve(children.settings.cores, *options.split())
        path = await children.enter_async_context(server)
        addresses.append(ports[-1] if tcp else path)
    return [
        await children.start("redis", ours=False, address=addresses[index % REPLICAS])
        for index in range(1 + READERS)
    ]


class Broadcast(Contender):
    """Times a version from the start of its writing, by the first client, until all others have it."""

    def __init__(self, clients: Sequence[BenchProcess]) -> None:
        self._writer, *self._readers = clients

    async def prepare(self, case: Case) -> Prepared:
        """Run one round to fault in the memory; return the sum of the weights that a reader got."""
        await self._writer.prepare(replace(case, params={"writes": True}))
        for reader in self._readers:
            prepared = await reader.prepare(replace(case, params={"writes": False}))
        await self.measure()
        return prepared

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per version."""
        start = time.perf_counter()
        for _ in range(VERSIONS):
            await self._writer.measure()
            await asyncio.gather(*(reader.measure() for reader in self._readers))
        return {"seconds": (time.perf_counter() - start) / VERSIONS}


class WriterAlone(Broadcast):
    """Times the writer while its reader is idle, or else stopped a third of the way through a pull."""

    def __init__(self, clients: Sequence[BenchProcess], *, freezes: bool) -> None:
        super().__init__(clients)
        self._freezes = freezes

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per version."""
        (reader,) = self._readers
        duration = min([(await reader.measure())["seconds"] for _ in range(2)])
        pull = asyncio.create_task(reader.measure())
        await asyncio.wait([pull], timeout=duration / 3 if self._freezes else None)
        os.kill(reader.pid, signal.SIGSTOP)
        try:
            calls = [await self._writer.measure() for _ in range(VERSIONS_WHILE_FROZEN)]
        finally:
            os.kill(reader.pid, signal.SIGCONT)
            await pull
        return {"seconds": sum(call["seconds"] for call in calls) / len(calls)}


def _weights(*, quick: bool) -> Floats:
    return np.random.default_rng(1).random(QUICK_SIZE if quick else SIZE, np.float32)


@dataclass
class Ours:
    """A writer or a reader of a versioned table."""

    client: Client
    quick: bool

    async def prepare(self, *, writes: bool) -> Prepared:
        """Create or open the table."""
        self._writes = writes
        self._weights = _weights(quick=self.quick)
        self._table = await self.client.create_table(
            "weights", self._weights, versioned=True, exist_ok=True
        )
        await self.measure()
        return Prepared(float(self._weights.sum()))

    async def measure(self) -> dict[str, float]:
        """Publish or pull one version."""
        start = time.perf_counter()
        if self._writes:
            await self._table.publish(self._weights)
        else:
            _, self._weights = await self._table.pull_version()
        return {"seconds": time.perf_counter() - start}


class Redis:
    """A writer or a reader of one key, at a port or a Unix socket; the parent's timeout bounds it."""

    def __init__(self, address: str | int, *, quick: bool) -> None:
        if isinstance(address, int):
            self._socket = socket.create_connection(("127.0.0.1", address))
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        else:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.connect(address)
        self._replies = self._socket.makefile("rb")
        self._weights = _weights(quick=quick)

    async def prepare(self, *, writes: bool) -> Prepared:
        """Write or read the key for the first time."""
        self._writes = writes
        await self.measure()
        return Prepared(float(self._weights.sum()))

    async def measure(self) -> dict[str, float]:
        """Set the key and wait for the replica, or get the key into a new array."""
        start = time.perf_counter()
        length = b"$%d\r\n" % self._weights.nbytes
        if self._writes:
            self._socket.sendall(b"*3\r\n$3\r\nSET\r\n$7\r\nweights\r\n" + length)
            self._socket.sendall(self._weights.data)
            self._socket.sendall(b"\r\n")
            self._expect(b"+OK\r\n")
            self._socket.sendall(b"WAIT 1 0\r\n")
            self._expect(b":1\r\n")
        else:
            self._socket.sendall(b"GET weights\r\n")
            self._expect(length)
            self._weights = aligned(self._weights.size)
            self._replies.readinto(self._weights.data)
            self._expect(b"\r\n")
        return {"seconds": time.perf_counter() - start}

    def _expect(self, line: bytes) -> None:
        if (reply := self._replies.readline()) != line:
            raise NotReady(f"redis-server replied {reply!r:.100}, not {line!r}")


async def redis_role(channel: ParentChannel) -> None:
    """Run a client of the Redis server at the setting ``address``."""
    settings = channel.settings
    await channel.serve_requests("", Redis(settings["address"], quick=settings["quick"]))


ROLES = {"shard": shard_role, "ours": client_role(Ours), "redis": redis_role}
