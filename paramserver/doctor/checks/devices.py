"""Finds the devices, runs every kernel family on each, and reports how fast they are."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version

from paramserver.doctor.findings import Findings
from paramserver.doctor.probe_process import start_probe
from paramserver.errors import NotReady
from paramserver_kernels.device.discovery import INSTALL_HINT, pocl_wheel_unavailable
from paramserver_kernels.device.probe import PROBE_TIMEOUT, faulty_driver_hint
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.measure import Measurement

PROBE_MODULE = "paramserver.doctor.device_probe"
DISCOVERY_TIMEOUT = 10.0
DEVICE_TIMEOUT = PROBE_TIMEOUT + 40.0
"""Seconds for one device: with an empty kernel cache most of them go into compiling."""

UNITS = ("GFLOP/s", "GB/s", "µs")


async def find_devices() -> list[DeviceInfo]:
    """Return the OpenCL devices of this machine.

    Raises:
        NotReady: a driver crashed or hung.
    """
    async with start_probe(PROBE_MODULE, timeout=DISCOVERY_TIMEOUT) as probe:
        message = await probe.receive()
        if "error" in message:
            raise NotReady(message["error"])
        return [DeviceInfo(**one) for one in message["devices"]]


async def check_devices(findings: Findings, device: str | None) -> None:
    """Try ``device``, or every device found if it is None."""
    if device is not None:
        for why in await _check_device(findings, device, f"--device {device}"):
            findings.problem(why)
        return
    try:
        found = await find_devices()
    except NotReady as error:
        findings.problem(f"looking for OpenCL devices failed: {error}", faulty_driver_hint())
        return
    if found:
        tried = [await _check_device(findings, str(info.index), f"device {info}") for info in found]
        some_work = not all(tried)
        for why in (why for reasons in tried for why in reasons):
            if some_work:
                findings.note(f"passed over: {why}")
            else:
                findings.problem(why)
        if some_work and len(found) > 1:
            await _report_default_device(findings)
    elif pocl_wheel_unavailable():
        findings.note(f"no OpenCL device: {no_device_hint()}; numpy computes until then")
        for why in await _check_device(findings, "numpy", "numpy"):
            findings.problem(why)
    else:
        findings.problem("no OpenCL device found", no_device_hint())


def no_device_hint() -> str:
    """Return what to do if no device was found."""
    vendors = os.environ.get("OCL_ICD_VENDORS")
    if vendors is not None:
        return (
            f"the variable OCL_ICD_VENDORS is {vendors!r}, and drivers are searched for there "
            f"only: unset it, or {INSTALL_HINT}"
        )
    try:
        version("pyopencl")
    except PackageNotFoundError:
        return f"pyopencl is not installed: {INSTALL_HINT}"
    return INSTALL_HINT


async def _report_default_device(findings: Findings) -> None:
    """Report which of several devices a run takes by default."""
    try:
        async with start_probe(PROBE_MODULE, "auto", "choose", timeout=DEVICE_TIMEOUT) as probe:
            message = await probe.receive()
    except NotReady as error:
        message = {"error": str(error)}
    if "chosen" in message:
        findings.ok(f'device.select = "auto" takes {message["chosen"]}')
    else:
        findings.problem(f"no device could be chosen: {message['error']}")


async def _check_device(findings: Findings, select: str, name: str) -> list[str]:
    """Try one device and report its figures, even if it fails half-way.

    Returns the reasons of a failure. A device that computes wrongly is reported as a fault here, even
    if other devices work.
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
            f"{name} computes wrongly: {', '.join(message['wrong'])} differ from numpy's results",
            "update its driver, or choose another device by device.select",
        )
    else:
        findings.ok("its results agree with numpy's")
    return []


def measurement_rows(measurements: Sequence[Measurement]) -> list[list[str]]:
    """Return a table of figures: family, case, and one column for each unit."""
    rows = [["family", "case", *UNITS]]
    family = ""
    for measurement in measurements:
        cells = [
            format_number(measurement.value) if measurement.unit == unit else "" for unit in UNITS
        ]
        rows.append(
            [measurement.family if measurement.family != family else "", measurement.case, *cells]
        )
        family = measurement.family
    return rows


def format_number(value: float) -> str:
    """Return a figure with about three digits: 0.123, 1.23, 12.3, 123."""
    places = 0 if value >= 100 else 1 if value >= 10 else 2 if value >= 1 else 3
    return f"{value:.{places}f}"
