"""Benchmarks the latency and the goodput of push and pull against a raw socket, and ps-lite."""

from __future__ import annotations

import secrets
import socket
import struct
import time

import numpy as np

from paramserver.base.arrays import aligned
from paramserver.base.spans import Span
from paramserver.client.connect import Client
from paramserver.client.results import PulledTable
from paramserver.client.steps import PartialSum
from paramserver.client.table import TableClient
from paramserver.config.spec.table import TableSpec
from paramserver.errors import ConnectionLost
from paramserver.rpc.tcp.tls.credentials import load_credentials
from paramserver.worker.table import WorkerTable
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.processes import Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite, in_turn
from scripts.benchmarks.suites import publishing
from scripts.benchmarks.suites.cluster import (
    client_role,
    create,
    pull,
    secret_of,
    shard_role,
)
from scripts.benchmarks.suites.ps_lite import rows as ps_lite

SIZES = {"1KiB": 1 << 10, "1MiB": 1 << 20, "4MiB": 4 << 20, "16MiB": 16 << 20, "64MiB": 64 << 20}
TLS_TARGET = 0.85
SMALL_PUSH_TARGET = 0.2
MAX_TRANSFERS = 1000
BYTES_PER_ROUND = 128 << 20
QUICK_BYTES_PER_ROUND = 4 << 20
"""Bytes transferred per round; a round has at least two transfers."""

HEADER = struct.Struct("<?Q")
"""Request header of the raw socket baseline: whether it is a pull, and the size in bytes."""
ACK = b"."


def receive(source: socket.socket, view: memoryview) -> bool:
    """Fill ``view`` from a blocking socket; return False on EOF."""
    while view and (count := source.recv_into(view)):
        view = view[count:]
    return not view


def cases(prefix: str, *, quick: bool) -> list[Case]:
    """Return the transfers, named by kind and size. The smallest measures latency, not goodput."""
    return [
        Case(
            f"{prefix}{kind}/{name}",
            "µs" if name == "1KiB" else "GB/s",
            1e-9 * size,
            {"kind": kind, "size": size},
            _target(kind, name, tls=bool(prefix)),
        )
        for kind in ("pull", "received", "applied")
        for name, size in list(SIZES.items())[: 2 if quick else None]
    ]


def _target(kind: str, size: str, *, tls: bool) -> float | None:
    if size == "1KiB":
        return SMALL_PUSH_TARGET if kind != "pull" else None
    return TLS_TARGET if tls and kind != "applied" else None


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every transfer as on one machine, and then with TLS on both sides."""
    for prefix, secret in (("", ""), ("tls/", secrets.token_hex(32))):
        if not any(map(reporter.selects, transfers := cases(prefix, quick=settings.quick))):
            continue
        async with Children("wire", settings) as children:
            (shard,) = await children.start_shards(1, secret=secret)
            raw = await children.start("raw_server", ours=False, secret=secret)
            ours = await children.start("ours", address=shard.address, secret=secret)
            other = await children.start(
                "raw_client", ours=False, address=raw.address, secret=secret
            )
            await compare(reporter, "wire", transfers, ours, {"socket": other}, settings.rounds)


SUITE = Suite(
    "wire",
    "pushes and pulls between a worker and a shard, vs. a raw blocking socket",
    (
        "received: BSP push until checked for NaN (of a closed step); applied: ASP push, SGD",
        "sequential transfers between two processes; ours use a Unix socket and shared memory",
        "tls: as between machines; both sides use TLS 1.3 over loopback TCP",
        "ps-lite: connect_sync's push_pull with SGD over plain TCP, vs. MXNet's dist_async",
        "ps-lite: 1 KiB unless named; GB/s of both directions; ids: a pull and a push of rows of 16",
        "publish: 100 MB with two replicas, until four readers have it, vs. Redis (SET, WAIT, GET)",
    ),
    in_turn(run, ps_lite.run, publishing.run),
)


def transfer_count(size: int, *, quick: bool) -> int:
    """Return the number of transfers per round."""
    return min(max((QUICK_BYTES_PER_ROUND if quick else BYTES_PER_ROUND) // size, 2), MAX_TRANSFERS)


class Ours:
    """A worker's pushes and pulls."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._quick = quick
        self._tables: dict[tuple[bool, int], TableClient] = {}

    async def prepare(self, kind: str, size: int) -> Prepared:
        """Create the table if necessary, and run one round to fault in its memory."""
        self._kind = kind
        self._size = size // 4
        bsp = kind == "received"
        table = self._tables.get((bsp, size))
        if table is None:
            name = f"{'bsp' if bsp else 'asp'}-{size}"
            table = await create(self._client, name, self._size, bsp=bsp)
            self._tables[bsp, size] = table
        self._table = table
        self._worker = WorkerTable(table.router, table.me)
        self._pulled = PulledTable(TableSpec(size=self._size))
        self._gradient = aligned(self._size)
        self._gradient[:] = np.random.default_rng(1).random(self._size, np.float32)
        await self._transfer()
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per transfer."""
        count = transfer_count(self._size * 4, quick=self._quick)
        start = time.perf_counter()
        for _ in range(count):
            await self._transfer()
        return {"seconds": (time.perf_counter() - start) / count}

    async def _transfer(self) -> None:
        if self._kind == "received":
            await self._push_step()
        if self._kind == "applied":
            versions = self._pulled.versions.copy()
            await self._table.push_checked(self._gradient, computed_from=versions)
        if self._kind == "pull":
            await pull(self._table, self._pulled)

    async def _push_step(self) -> None:
        """Push all of step 0. Only the first push, which is not timed, updates the weights."""
        sums = [PartialSum(Span(0, 1), 1, self._gradient)]
        await self._worker.push_sums(sums, step=0, microbatches=1, into=None, early=True)


class RawSocket:
    """Baseline: blocking calls on a TCP or TLS socket, bounded by the parent's timeout."""

    def __init__(self, address: str, secret: bytes, *, quick: bool) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if secret:
            self._socket = load_credentials(secret).contexts().client.wrap_socket(self._socket)
        self._quick = quick

    async def prepare(self, kind: str, size: int) -> Prepared:
        """Allocate the buffer, and run one round to fault in its memory."""
        self._is_pull = kind == "pull"
        self._buffer = bytearray(size)
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per transfer."""
        count = transfer_count(len(self._buffer), quick=self._quick)
        header = HEADER.pack(self._is_pull, len(self._buffer))
        view = memoryview(self._buffer if self._is_pull else bytearray(ACK))
        start = time.perf_counter()
        for _ in range(count):
            self._socket.sendall(header)
            if not self._is_pull:
                self._socket.sendall(self._buffer)
            if not receive(self._socket, view):
                raise ConnectionLost("the raw socket server closed the connection")
        return {"seconds": (time.perf_counter() - start) / count}


async def raw_client_role(channel: ParentChannel) -> None:
    """Run the client of the raw socket baseline."""
    settings = channel.settings
    baseline = RawSocket(settings["address"], secret_of(channel), quick=settings["quick"])
    await channel.serve_requests("", baseline)


async def raw_server_role(channel: ParentChannel) -> None:
    """Run the server of the raw socket baseline, for a single connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
        channel.send(address=f"{host}:{port}")
        client, _ = listener.accept()
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if secret := secret_of(channel):
        client = load_credentials(secret).contexts().server.wrap_socket(client, server_side=True)
    header = memoryview(bytearray(HEADER.size))
    buffer = bytearray()
    while receive(client, header):
        is_pull, size = HEADER.unpack(header)
        if len(buffer) != size:
            buffer = bytearray(size)
        if is_pull:
            client.sendall(buffer)
        elif receive(client, memoryview(buffer)):
            client.sendall(ACK)


ROLES = {
    "shard": shard_role,
    "ours": client_role(Ours),
    "raw_server": raw_server_role,
    "raw_client": raw_client_role,
}
