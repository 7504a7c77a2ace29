"""Diagnoses a machine and its connections to a cluster, for ``paramserver doctor``.

The health of a running cluster is assessed by `paramserver.monitor.health` instead.

- `checks` has a module for each check of this machine. Start reading at `run_checks` below.
- `findings` formats the output, and `report` writes the file of ``--report``.
- `probe_process` runs `device_probe` and `network_probe` in subprocesses with a timeout.
- `cluster` tests the connections to and from each peer, and `dial_back` is the peers' side of that.
- `rotation` compares the secrets of a cluster's processes.
- `measurement` measures the speed of links, with the requests in `messages`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from paramserver.monitor.doctor.checks.devices import check_devices
from paramserver.monitor.doctor.checks.names import check_names
from paramserver.monitor.doctor.checks.network import check_network
from paramserver.monitor.doctor.checks.ports import check_ports
from paramserver.monitor.doctor.checks.system import check_system
from paramserver.monitor.doctor.checks.tune import tune_devices
from paramserver.monitor.doctor.checks.versions import check_versions
from paramserver.monitor.doctor.findings import Findings

__all__ = ["run_checks", "tune_devices"]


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
    findings.heading("System packages")
    await asyncio.to_thread(check_system, findings)
    findings.heading("Name conflicts")
    await asyncio.to_thread(check_names, findings)
    findings.heading("Ports")
    await check_ports(findings)
    findings.heading("Loopback network")
    await check_network(findings)
    findings.heading("Devices")
    await check_devices(findings, device)
    return findings.end()
