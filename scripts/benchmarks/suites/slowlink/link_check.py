"""Measures the round trip and the rate that a shaped link really has.

As a module, it is one end of the measurement: ``link_check serve ADDRESS`` or ``connect ADDRESS``.
"""

from __future__ import annotations

import contextlib
import json
import socket
import statistics
import sys
import time
from dataclasses import dataclass

from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.slowlink.network import Network, equal_links, open_network
from scripts.benchmarks.suites.slowlink.settings import RATE, RTT

PORT = 7100
PINGS = 11
WARMUP_SECONDS = 1.0
"""The time for which data is sent before the measurement, to get past TCP's slow start."""
WINDOW_SECONDS = 1.5
"""The time over which the link's rate is measured."""


@dataclass(frozen=True)
class MeasuredLink:
    """The path from the second host of a network to the first.

    Attributes:
        rtt: The median round trip of one byte, in seconds.
        rate: Bits per second of one TCP stream's payload; the headers take 4.4 % of a link.
    """

    rtt: float
    rate: float


async def run(settings: Settings, reporter: Reporter) -> None:
    """Report how close the slow link is to its nominal rate and round trip."""
    rate = Case("link/rate", "Mbit/s", 1e-6, target=0.9)
    rtt = Case("link/round-trip", "ms", target=0.9)
    if not (reporter.selects(rate) or reporter.selects(rtt)):
        return
    async with open_network(equal_links(2, RATE, RTT), settings.pair) as network:
        link = await measure_link(network)
        delay = "wirefilter" if network.delays else "netem"
    reporter.note(f"link: one TCP stream's payload; delayed by {delay}")
    reporter.add_costs(rate, [1 / link.rate], [1 / RATE], "nominal")
    reporter.add_costs(rtt, [link.rtt], [RTT], "nominal")


async def measure_link(network: Network) -> MeasuredLink:
    """Measure the path between the first two hosts.

    Raises:
        NotReady: They cannot reach each other.
    """
    near, far, *_ = network.hosts
    async with far.running(__name__, "serve", far.address) as server:
        await server.until_logged("listening")
        async with near.running(__name__, "connect", far.address) as client:
            return MeasuredLink(**await client.result())


def _serve(address: str) -> None:
    with socket.create_server((address, PORT)) as listener:
        print("listening", file=sys.stderr, flush=True)
        connection, _ = listener.accept()
    with connection, contextlib.suppress(ConnectionError):
        for _ in range(PINGS):
            connection.sendall(connection.recv(1))
        connection.recv(1)
        while True:
            connection.sendall(bytes(1 << 16))


def _connect(address: str) -> None:
    with socket.create_connection((address, PORT)) as connection:
        times = []
        for _ in range(PINGS):
            start = time.monotonic()
            connection.sendall(b"?")
            connection.recv(1)
            times.append(time.monotonic() - start)
        connection.sendall(b"!")
        for seconds in (WARMUP_SECONDS, WINDOW_SECONDS):
            start = time.monotonic()
            received = 0
            while (elapsed := time.monotonic() - start) < seconds:
                received += len(connection.recv(1 << 20))
        print(json.dumps({"rtt": statistics.median(times), "rate": 8 * received / elapsed}))


if __name__ == "__main__":
    {"serve": _serve, "connect": _connect}[sys.argv[1]](sys.argv[2])
