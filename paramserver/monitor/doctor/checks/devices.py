"""Discovers devices, and benchmarks and verifies every kernel family on each."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import groupby

from paramserver.errors import NotReady
from paramserver.monitor.doctor.checks.versions import installed
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.probe_process import start_probe
from paramserver_kernels.device.discovery import INSTALL_HINT, pocl_wheel_unavailable
from paramserver_kernels.device.probe import PROBE_TIMEOUT, faulty_driver_hint
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.measure import Measurement

PROBE_MODULE = "paramserver.monitor.doctor.device_probe"
DISCOVERY_TIMEOUT = 10.0
DEVICE_TIMEOUT = PROBE_TIMEOUT + 40.0
"""Seconds to check one device; with a cold kernel cache, mostly compile time."""

UNITS = ("GFLOP/s", "GB/s", "µs")


async def find_devices() -> list[DeviceInfo]:
    """Return the OpenCL devices of this machine.

    Raises:
        NotReady: A driver crashed or hung.
    """
    async with start_probe(PROBE_MODULE, timeout=DISCOVERY_TIMEOUT) as probe:
        message = await probe.receive()
        if "error" in message:
            raise NotReady(message["error"])
        return [DeviceInfo(**one) for one in message["devices"]]


async def check_devices(findings: Findings, device: str | None) -> None:
    """Check ``device``, or all devices if it is None."""
    if device is not None:
        for reason in await _check_device(findings, device, f"--device {device}"):
            findings.problem(reason)
        return
    try:
        devices = await find_devices()
    except NotReady as error:
        findings.problem(f"OpenCL device discovery failed: {error}", faulty_driver_hint())
        return
    if devices:
        tried = [
            await _check_device(findings, str(info.index), f"device {info}") for info in devices
        ]
        some_work = not all(tried)
        for reason in (reason for reasons in tried for reason in reasons):
            if some_work:
                findings.note(f"skipped: {reason}")
            else:
                findings.problem(reason)
        if some_work and len(devices) > 1:
            await _report_default_device(findings)
    elif pocl_wheel_unavailable():
        findings.note(f"no OpenCL device: {no_device_hint()}; falling back to numpy")
        for reason in await _check_device(findings, "numpy", "numpy"):
            findings.problem(reason)
    else:
        findings.problem("no OpenCL device found", no_device_hint())


def no_device_hint() -> str:
    """Return the suggested fix for a machine without an OpenCL device."""
    vendors = os.environ.get("OCL_ICD_VENDORS")
    if vendors is not None:
        return (
            f"OCL_ICD_VENDORS is {vendors!r}, which restricts the driver search: "
            f"unset it, or {INSTALL_HINT}"
        )
    return INSTALL_HINT if installed("pyopencl") else f"pyopencl is not installed: {INSTALL_HINT}"


async def _report_default_device(findings: Findings) -> None:
    """Report which device a run selects by default."""
    try:
        async with start_probe(PROBE_MODULE, "auto", "choose", timeout=DEVICE_TIMEOUT) as probe:
            message = await probe.receive()
    except NotReady as error:
        message = {"error": str(error)}
    if "chosen" in message:
        findings.ok(f'device.select = "auto" selects {message["chosen"]}')
    else:
        findings.problem(f"no device could be selected: {message['error']}")


async def _check_device(findings: Findings, select: str, name: str) -> list[str]:
    """Check one device and report its measurements, including those taken before a failure.

    Returns:
        Error messages if the device failed to run. Incorrect results are not returned but reported as
        a problem here, even if other devices work.
    """
    measurements: list[Measurement] = []
    try:
        async with start_probe(PROBE_MODULE, select, timeout=DEVICE_TIMEOUT) as probe:
            message = await probe.receive()
            if "device" in message:
                info = DeviceInfo(**message["device"])
                seconds = message["seconds"]
                findings.ok(f"{info}, driver {info.driver}; kernels ready in {seconds:.1f} s")
                message = await probe.receive()
            while "measurement" in message:
                measurements.append(Measurement(**message["measurement"]))
                message = await probe.receive()
    except NotReady as error:
        message = {"error": f"{name} failed: {error}"}
    if measurements:
        findings.table(measurement_rows(measurements), "<<>>>")
    if "error" in message:
        return [message["error"]]
    if message["wrong"]:
        findings.problem(
            f"{name} gives incorrect results: {', '.join(message['wrong'])} differ from numpy",
            "update its driver, or choose another device with device.select",
        )
    else:
        findings.ok("results match numpy")
    return []


def measurement_rows(measurements: Sequence[Measurement]) -> list[list[str]]:
    """Return table rows with a header: family, case, and one column per unit."""
    rows = [["family", "case", *UNITS]]
    for family, group in groupby(measurements, lambda one: one.family):
        for index, one in enumerate(group):
            cells = [format_number(one.value) if one.unit == unit else "" for unit in UNITS]
            rows.append(["" if index else family, one.case, *cells])
    return rows


def format_number(value: float) -> str:
    """Format a number with about three significant digits: 0.123, 1.23, 12.3, 123."""
    places = 0 if value >= 100 else 1 if value >= 10 else 2 if value >= 1 else 3
    return f"{value:.{places}f}"
