"""Runs the checks of this machine in order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from paramserver.monitor.doctor.checks.devices import check_devices
from paramserver.monitor.doctor.checks.names import check_names
from paramserver.monitor.doctor.checks.network import check_network
from paramserver.monitor.doctor.checks.ports import check_ports
from paramserver.monitor.doctor.checks.versions import check_versions
from paramserver.monitor.doctor.findings import Findings


async def run_checks(device: str | None, output: Callable[[str], None]) -> int:
    """Run all checks and print the findings. Takes at most 15 s with a warm kernel cache.

    Args:
        device: The device to check, in `device.select` syntax; None checks every OpenCL device.
        output: Called with each line of the report.

    Returns:
        The exit code: 0 if no problem was found, otherwise 3.
    """
    findings = Findings(output)
    output("Versions")
    check_versions(findings)
    findings.heading("Name conflicts")
    await asyncio.to_thread(check_names, findings)
    findings.heading("Ports")
    await check_ports(findings)
    findings.heading("Loopback network")
    await check_network(findings)
    findings.heading("Devices")
    await check_devices(findings, device)
    return findings.end()
