"""Benchmarks the goodput of TLS, alone and under push and pull, against a blocking TLS socket."""

from __future__ import annotations

import secrets
import time
from dataclasses import replace

from paramserver.monitor.doctor.messages import BytesReply, BytesRequest
from paramserver.rpc.network import Channel
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.network import TcpNetwork
from paramserver.rpc.wire.handshake import Identity
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites import wire
from scripts.benchmarks.suites.cluster import TIMEOUT, secret_of

TARGET = 0.85
TRANSPORT_KINDS = {"pull": "download", "received": "upload"}
"""For each kind of transfer of a table, the same without the table."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the transport alone, then the transfers of `wire` that need no optimizer."""
    tables, transport = [], []
    for case in wire.cases(settings.quick):
        if kind := TRANSPORT_KINDS.get(case.params["kind"]):
            name, params = f"{kind}/{case.name.partition('/')[2]}", {**case.params, "kind": kind}
            tables.append(replace(case, target=TARGET))
            transport.append(replace(case, name=name, params=params, target=TARGET))
    secret = secrets.token_hex(32)
    for roles, cases in (("tls", transport), ("wire", tables)):
        if any(map(reporter.selects, cases)):
            await wire.measure(settings, reporter, "tls", cases, secret, roles=roles)


SUITE = Suite(
    "tls",
    "transfers as between machines, vs. a blocking TLS socket",
    (
        "download, upload: the transport alone; pull, received: of a table, as in the suite wire",
        "sequential transfers between two processes; both use TLS 1.3 over loopback TCP",
    ),
    run,
)


class Transfers:
    """Requests whose body, or whose reply's body, nobody looks at."""

    def __init__(self, server: Channel, *, quick: bool) -> None:
        self._server = server
        self._quick = quick

    async def prepare(self, kind: str, size: int) -> Prepared:
        """Allocate the buffer, and run one round to fault in its memory."""
        self._is_download = kind == "download"
        self._buffer = memoryview(bytearray(size))
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per transfer."""
        buffer = self._buffer
        count = wire.transfer_count(len(buffer), quick=self._quick)
        start = time.perf_counter()
        for _ in range(count):
            if self._is_download:
                await self._server.request(
                    BytesRequest(len(buffer)), into=[buffer], timeout=TIMEOUT
                )
            else:
                await self._server.request(BytesRequest(0), [buffer], timeout=TIMEOUT)
        return {"seconds": (time.perf_counter() - start) / count}


def _network(channel: ParentChannel, name: str) -> TcpNetwork:
    return TcpNetwork(Identity("bench", name, 1), secret_of(channel))


async def server_role(channel: ParentChannel) -> None:
    """Reply to each request with the number of bytes that it asks for."""
    payload = memoryview(bytearray(max(wire.SIZES) << 20))

    def reply(request: Request[BytesRequest]) -> Response:
        return Response(BytesReply(), [payload[: request.message.size]])

    address, server = await _network(channel, "server").listen(
        "127.0.0.1", 0, reply, ReceiveBudget()
    )
    try:
        await channel.serve(address)
    finally:
        await server.close(TIMEOUT)


async def client_role(channel: ParentChannel) -> None:
    """Time `Transfers`."""
    server = await _network(channel, "client").connect(channel.settings["address"], TIMEOUT)
    try:
        await channel.serve_requests("", Transfers(server, quick=channel.settings["quick"]))
    finally:
        await server.close()


ROLES = {"shard": server_role, "ours": client_role}
