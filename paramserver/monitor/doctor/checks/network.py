"""Measures the peers' transport between two processes on this machine."""

from __future__ import annotations

import asyncio
import time

from paramserver.errors import ParamserverError
from paramserver.monitor.doctor.checks.devices import format_number
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.messages import MAX_REPLY_BYTES
from paramserver.monitor.doctor.probe_process import start_probe
from paramserver.monitor.links.measurement import LinkProbe
from paramserver.rpc import Identity, connect

PROBE_MODULE = "paramserver.monitor.doctor.network_probe"
TIMEOUT = 10.0
"""Seconds for the whole measurement."""
IDENTITY = Identity("doctor", "client", 1, "client")


async def check_network(findings: Findings) -> None:
    """Measure and report the latency and throughput of a connection to a child process."""
    try:
        async with asyncio.timeout(TIMEOUT), start_probe(PROBE_MODULE, timeout=TIMEOUT) as probe:
            address = (await probe.receive())["address"]
            connection = await connect(address, IDENTITY, b"", timeout=TIMEOUT)
            try:
                link = LinkProbe(connection, TIMEOUT, time.perf_counter)
                seconds = await link.round_trip()
                speed = await link.rate(seconds, MAX_REPLY_BYTES, upload=False)
            finally:
                await connection.close()
    except TimeoutError:
        findings.problem(f"the network benchmark timed out after {TIMEOUT:g} s")
    except (ParamserverError, OSError) as error:
        findings.problem(f"the network benchmark failed: {error}")
    else:
        trip = format_number(1e6 * seconds)
        rate = format_number(speed / 1e9)
        findings.ok(f"{trip} µs per round trip, {rate} GB/s between two processes")
