"""Autotunes the matmul tiling and reports the speedup over the default tiling."""

from __future__ import annotations

import statistics
from collections.abc import Callable

from paramserver.errors import NotReady
from paramserver.monitor.doctor.checks.devices import PROBE_MODULE, find_devices, no_device_hint
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.probe_process import MAX_SILENCE, start_probe
from paramserver_kernels.engine.device_info import DeviceInfo


async def tune_devices(device: str | None, output: Callable[[str], None]) -> int:
    """Autotune devices for at most 2 minutes each, and cache the results.

    Args:
        device: The device to tune, in `device.select` syntax; None tunes every OpenCL device.
        output: Called with each line of the report.

    Returns:
        The exit code: 0 if no problem was found, otherwise 3.
    """
    findings = Findings(output)
    output("Matmul shapes with a faster tiling than the default (last column: speedup)")
    try:
        names = [str(info.index) for info in await find_devices()] if device is None else [device]
    except NotReady as error:
        findings.problem(f"OpenCL device discovery failed: {error}")
        return findings.end()
    if not names:
        findings.problem("no OpenCL device found", no_device_hint())
    for name in names:
        await _tune(findings, name)
    return findings.end()


async def _tune(findings: Findings, select: str) -> None:
    rows: list[list[str]] = []
    ratios: list[float] = []
    try:
        async with start_probe(PROBE_MODULE, select, "tune", timeout=MAX_SILENCE) as probe:
            message = await probe.receive()
            if "device" in message:
                findings.ok(str(DeviceInfo(**message["device"])))
                message = await probe.receive()
            while "shape" in message:
                ratios.append(message["ratio"])
                if message["choice"] is not None:
                    columns, items = message["choice"]
                    rows.append([message["shape"], f"{columns} columns", f"{items} items per unit"])
                    rows[-1].append(f"{message['ratio']:.2f}")
                message = await probe.receive()
    except NotReady as error:
        message = {"error": f"device {select} failed: {error}"}
    findings.table(rows, "<>>>")
    if "error" in message:
        findings.problem(message["error"])
    elif ratios:
        mean = statistics.geometric_mean(ratios)
        findings.ok(f"{len(rows)} of {len(ratios)} shape classes improved; mean speedup {mean:.3f}")
    else:
        findings.note("nothing to tune on this device")
