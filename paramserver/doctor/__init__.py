"""Examines this machine: what works, how fast it is, and what is missing.

`checks` has one file for each subject. Code that touches a device or serves the other end of a
connection runs in a trial process, which always ends: see `paramserver.doctor.probe_process`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from paramserver.doctor.checks.devices import check_devices
from paramserver.doctor.checks.names import check_names
from paramserver.doctor.checks.network import check_network
from paramserver.doctor.checks.ports import check_ports
from paramserver.doctor.checks.system import check_system
from paramserver.doctor.checks.tune import tune_devices
from paramserver.doctor.checks.versions import check_versions
from paramserver.doctor.findings import Findings

__all__ = ["run_checks", "tune_devices"]


async def run_checks(device: str | None, output: Callable[[str], None]) -> int:
    """Examine this machine and ``output`` the findings line by line.

    ``device`` selects the device to try, as `device.select` does; None tries every OpenCL device. With
    a warm kernel cache this takes 15 s at most. Returns the exit code: 0 without a fault, 3 otherwise.
    """
    findings = Findings(output)
    output("Versions")
    check_versions(findings)
    findings.heading("System packages")
    await asyncio.to_thread(check_system, findings)
    findings.heading("Names")
    await asyncio.to_thread(check_names, findings)
    findings.heading("Ports")
    await check_ports(findings)
    findings.heading("A pair of processes on this machine (ratio: larger is better)")
    await check_network(findings)
    findings.heading("Devices")
    await check_devices(findings, device)
    return findings.end()
