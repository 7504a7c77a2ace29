"""Benchmarks the TCP transport against a raw socket, between two local processes."""

from __future__ import annotations

import asyncio
import socket
import statistics
import struct
import time
from dataclasses import dataclass, field

from paramserver.errors import ConnectionLost, ParamserverError
from paramserver.monitor.doctor.checks.devices import format_number
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.messages import BytesRequest
from paramserver.monitor.doctor.payloads import LARGE, SMALL, receive
from paramserver.monitor.doctor.probe_process import ProbeProcess, start_probe
from paramserver.rpc.tcp.connection import Connection
from paramserver.rpc.tcp.dial import connect
from paramserver.rpc.wire.handshake import Identity

PROBE_MODULE = "paramserver.monitor.doctor.network_probe"
TIMEOUT = 10.0
"""Seconds for the whole measurement."""

REQUEST_TIMEOUT = 5.0
ROUNDS = 5
TRIPS = 100
REPLIES = 4
"""Small round trips and large replies per round; transport and raw socket each run `ROUNDS`."""

IDENTITY = Identity("doctor", "client", 1, "client")


@dataclass
class Times:
    """Durations in seconds of each small round trip and each large reply."""

    trips: list[float] = field(default_factory=list)
    replies: list[float] = field(default_factory=list)

    @property
    def latency(self) -> float:
        """The median time of a small round trip, in µs."""
        return statistics.median(self.trips) * 1e6

    @property
    def goodput(self) -> float:
        """The median rate of large replies, in GB/s."""
        return LARGE / statistics.median(self.replies) / 1e9


class RawSocket:
    """The benchmark baseline: a blocking socket with kernel-level timeouts."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), REQUEST_TIMEOUT)
        # A Python timeout would poll before each call, which is slower.
        self._socket.settimeout(None)
        limit = struct.pack("ll", int(REQUEST_TIMEOUT), 0)
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self._socket.setsockopt(socket.SOL_SOCKET, option, limit)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._small = bytearray(SMALL)
        self._large = bytearray(LARGE)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def request(self, *, large: bool) -> float:
        """Request a small or large reply, and return the elapsed seconds."""
        target = memoryview(self._large if large else self._small)
        request = bytes([large]) + bytes(SMALL - 1)
        start = time.perf_counter()
        self._socket.sendall(request)
        if not receive(self._socket, target):
            raise ConnectionLost("the server closed the raw socket")
        return time.perf_counter() - start

    def round(self, times: Times) -> None:
        """Measure one round."""
        times.trips += [self.request(large=False) for _ in range(TRIPS)]
        times.replies += [self.request(large=True) for _ in range(REPLIES)]


async def transport_round(connection: Connection, memory: bytearray, times: Times) -> None:
    """Measure one round over the transport, receiving large replies into ``memory``."""
    small, large = memoryview(bytearray(SMALL)), memoryview(memory)
    payload = bytes(SMALL)
    for _ in range(TRIPS):
        start = time.perf_counter()
        await connection.request(
            BytesRequest(size=SMALL), [payload], into=[small], timeout=REQUEST_TIMEOUT
        )
        times.trips.append(time.perf_counter() - start)
    for _ in range(REPLIES):
        start = time.perf_counter()
        await connection.request(BytesRequest(size=LARGE), into=[large], timeout=REQUEST_TIMEOUT)
        times.replies.append(time.perf_counter() - start)


async def measure_network() -> tuple[Times, Times]:
    """Return the timings of the transport and of a raw socket.

    Raises:
        ParamserverError: A probe process or a connection failed.
        OSError: The raw socket failed.
    """
    async with (
        asyncio.timeout(TIMEOUT),
        start_probe(PROBE_MODULE, "transport", timeout=TIMEOUT) as served,
        start_probe(PROBE_MODULE, "raw", timeout=TIMEOUT) as plain,
    ):
        return await _measure_interleaved(served, plain)


async def _measure_interleaved(served: ProbeProcess, plain: ProbeProcess) -> tuple[Times, Times]:
    address = (await served.receive())["address"]
    raw = RawSocket((await plain.receive())["port"])
    ours, baseline = Times(), Times()
    try:
        connection = await connect(address, IDENTITY, b"", timeout=REQUEST_TIMEOUT)
        try:
            memory = bytearray(LARGE)
            # Discard a warm-up round, which includes page faults.
            await transport_round(connection, memory, Times())
            await asyncio.to_thread(raw.round, Times())
            for _ in range(ROUNDS):
                await transport_round(connection, memory, ours)
                await asyncio.to_thread(raw.round, baseline)
        finally:
            await connection.close()
    finally:
        raw.close()
    return ours, baseline


async def check_network(findings: Findings) -> None:
    """Report latency and throughput of the transport and of a raw socket, with their ratios."""
    try:
        ours, raw = await measure_network()
    except (TimeoutError, BlockingIOError):  # BlockingIOError: the raw socket's timeout
        findings.problem(f"the network benchmark timed out after {TIMEOUT:g} s")
        return
    except (ParamserverError, OSError) as error:
        findings.problem(f"the network benchmark failed: {error}")
        return
    findings.table(
        [
            ["", "transport", "raw socket", "unit", "ratio"],
            [
                "1 kB round trip, median",
                format_number(ours.latency),
                format_number(raw.latency),
                "µs",
                f"{raw.latency / ours.latency:.2f}",
            ],
            [
                "16 MiB replies",
                format_number(ours.goodput),
                format_number(raw.goodput),
                "GB/s",
                f"{ours.goodput / raw.goodput:.2f}",
            ],
        ],
        "<>><>",
    )
