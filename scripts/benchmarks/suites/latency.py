"""Benchmarks the latency of small pushes and pulls between two processes, against a bare echo."""

from __future__ import annotations

import asyncio
import os
import socket
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import cast

import numpy as np

from paramserver.base.arrays import aligned
from paramserver.client.connect import Client
from paramserver.client.table import PulledTable, TableClient
from paramserver.config.spec.table import TableSpec
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.processes import BenchProcess, spawn, wait_all_started
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.cluster import client_role, create, pull, shard_role

SIZE = 1024
TARGETS = {"push": 0.167, "pull": None}
ROUND_TRIPS = 1000
QUICK_ROUND_TRIPS = 50


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the round-trip time of a push and of a pull."""
    server, client = settings.pair
    async with AsyncExitStack() as stack:

        async def launch(name: str, core: int, address: str = "", *, ours: bool) -> BenchProcess:
            return await stack.enter_async_context(
                spawn("latency", name, settings, ours=ours, cores=(core,), address=address)
            )

        shard = await launch("shard", server, ours=True)
        echo = await launch("echo_server", server, ours=False)
        await wait_all_started(shard, echo)
        ours = await launch("ours", client, shard.address, ours=True)
        other = await launch("echo_client", client, echo.address, ours=False)
        await wait_all_started(ours, other)
        reporter.note(f"servers on core {server}, clients on core {client}")
        cases = [
            Case(f"{kind}/1kB", "µs", params={"kind": kind}, target=target)
            for kind, target in TARGETS.items()
        ]
        await compare(reporter, "latency", cases, ours, {"uvloop echo": other}, settings.rounds)


SUITE = Suite(
    "latency",
    "round-trip time of a 1 kB push and pull, vs. a bare 1 kB uvloop echo",
    ("medians; the push is applied (ASP, SGD) and acknowledged",),
    run,
)


async def median_latency(
    round_trip: Callable[[], Awaitable[object]], *, quick: bool
) -> dict[str, float]:
    """Return the median duration of many sequential round trips, in seconds."""
    times = []
    for _ in range(QUICK_ROUND_TRIPS if quick else ROUND_TRIPS):
        start = time.perf_counter()
        await round_trip()
        times.append(time.perf_counter() - start)
    return {"seconds": statistics.median(times)}


class Ours:
    """A worker's small pushes and pulls."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._quick = quick
        self._table: TableClient | None = None
        self._pulled = PulledTable(TableSpec(size=SIZE // 4))
        self._gradient = aligned(SIZE // 4)
        self._gradient[:] = np.random.default_rng(1).random(SIZE // 4, np.float32)

    async def prepare(self, kind: str) -> Prepared:
        """Create the table, and warm up."""
        if self._table is None:
            self._table = await create(self._client, "small", SIZE // 4, bsp=False)
        self._round_trip = self._push if kind == "push" else self._pull
        await self.measure()
        return Prepared()

    async def _push(self) -> None:
        assert self._table is not None
        await self._table.push(
            self._gradient, computed_from=self._pulled.versions.tolist(), finite=True
        )

    async def _pull(self) -> None:
        assert self._table is not None
        await pull(self._table, self._pulled)

    async def measure(self) -> dict[str, float]:
        """Return the median latency of a push or a pull."""
        return await median_latency(self._round_trip, quick=self._quick)


class EchoServer(asyncio.Protocol):
    """Echoes all received bytes."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass

    def data_received(self, data: bytes) -> None:
        """Echo the data."""
        self._transport.write(data)


class EchoClient(asyncio.Protocol):
    """Sends 1 kB and waits for the complete echo."""

    def __init__(self, *, quick: bool) -> None:
        self._quick = quick
        self._body = bytes(SIZE)
        self._remaining = 0
        self._reply: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the round trip in flight."""
        if self._reply is not None and not self._reply.done():
            self._reply.set_exception(error or ConnectionResetError("echo server disconnected"))

    def data_received(self, data: bytes) -> None:
        """Complete the round trip once all bytes have been echoed."""
        self._remaining -= len(data)
        if self._remaining == 0 and self._reply is not None:
            self._reply.set_result(None)

    def _round_trip(self) -> asyncio.Future[None]:
        self._remaining = SIZE
        reply = self._reply = asyncio.get_running_loop().create_future()
        self._transport.write(self._body)
        return reply

    async def prepare(self, kind: str) -> Prepared:
        """Warm up; the same echo is the baseline for both push and pull."""
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the median latency of an echo."""
        return await median_latency(self._round_trip, quick=self._quick)


async def echo_server_role(channel: ParentChannel) -> None:
    """Run the echo server."""
    name = f"\0echo-{os.getpid()}"  # a Unix socket, as used between peers on the same host
    await asyncio.get_running_loop().create_unix_server(EchoServer, name)
    await channel.serve(name)


async def echo_client_role(channel: ParentChannel) -> None:
    """Run the echo client."""
    settings = channel.settings
    raw = socket.socket(socket.AF_UNIX)
    raw.connect(settings["address"])
    _, client = await asyncio.get_running_loop().create_unix_connection(
        lambda: EchoClient(quick=settings["quick"]), sock=raw
    )
    await channel.serve_requests("", client)


ROLES = {
    "shard": shard_role,
    "ours": client_role(Ours),
    "echo_server": echo_server_role,
    "echo_client": echo_client_role,
}
