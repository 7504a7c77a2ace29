"""Finds the devices, runs every kernel family on each, and reports how fast they are."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version

from paramserver.doctor.findings import Findings
from paramserver.doctor.trial_process import started
from paramserver.errors import NotReady
from paramserver_kernels.device.discovery import INSTALL_HINT, pocl_wheel_unavailable
from paramserver_kernels.device.probe import PROBE_TIMEOUT, faulty_driver_hint
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.measure import Measurement

TRIAL = "paramserver.doctor.device_trial"
FIND_WITHIN = 10.0
TRY_WITHIN = PROBE_TIMEOUT + 40.0
"""Seconds for one device: with an empty kernel cache most of them go into compiling."""

UNITS = ("GFLOP/s", "GB/s", "µs")


async def find_devices() -> list[DeviceInfo]:
    """Return the OpenCL devices of this machine.

    Raises:
        NotReady: a driver crashed or hung.
    """
    async with started(TRIAL, timeout=FIND_WITHIN) as trial:
        told = await trial.receive()
        if "error" in told:
            raise NotReady(told["error"])
        return [DeviceInfo(**one) for one in told["devices"]]


async def examine_devices(findings: Findings, device: str | None) -> None:
    """Try ``device``, or every device found if it is None."""
    if device is not None:
        for why in await _try(findings, device, f"--device {device}"):
            findings.fault(why)
        return
    try:
        found = await find_devices()
    except NotReady as error:
        findings.fault(f"looking for OpenCL devices failed: {error}", faulty_driver_hint())
        return
    if found:
        tried = [await _try(findings, str(info.index), f"device {info}") for info in found]
        some_work = not all(tried)
        for why in (why for reasons in tried for why in reasons):
            if some_work:
                findings.note(f"passed over: {why}")
            else:
                findings.fault(why)
        if some_work and len(found) > 1:
            await _say_choice(findings)
    elif pocl_wheel_unavailable():
        findings.note(f"no OpenCL device: {no_device_hint()}; numpy computes until then")
        for why in await _try(findings, "numpy", "numpy"):
            findings.fault(why)
    else:
        findings.fault("no OpenCL device found", no_device_hint())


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


async def _say_choice(findings: Findings) -> None:
    """Report which of several devices a run takes by default."""
    try:
        async with started(TRIAL, "auto", "choose", timeout=TRY_WITHIN) as trial:
            told = await trial.receive()
    except NotReady as error:
        told = {"error": str(error)}
    if "chosen" in told:
        findings.ok(f'device.select = "auto" takes {told["chosen"]}')
    else:
        findings.fault(f"no device could be chosen: {told['error']}")


async def _try(findings: Findings, select: str, name: str) -> list[str]:
    """Try one device and report its figures, even if it fails half-way.

    Returns the reasons of a failure. A device that computes wrongly is reported as a fault here, even
    if other devices work.
    """
    figures: list[Measurement] = []
    try:
        async with started(TRIAL, select, timeout=TRY_WITHIN) as trial:
            told = await trial.receive()
            if "device" in told:
                info = DeviceInfo(**told["device"])
                seconds = told["seconds"]
                findings.ok(f"{info}, driver {info.driver}; kernels ready in {seconds:.1f} s")
                told = await trial.receive()
            while "figure" in told:
                figures.append(Measurement(**told["figure"]))
                told = await trial.receive()
    except NotReady as error:
        told = {"error": f"{name} failed: {error}"}
    if figures:
        findings.table(figure_rows(figures), "<<>>>")
    if "error" in told:
        return [told["error"]]
    if told["wrong"]:
        findings.fault(
            f"{name} computes wrongly: {', '.join(told['wrong'])} differ from numpy's results",
            "update its driver, or choose another device by device.select",
        )
    else:
        findings.ok("its results agree with numpy's")
    return []


def figure_rows(figures: Sequence[Measurement]) -> list[list[str]]:
    """Return a table of figures: family, case, and one column for each unit."""
    rows = [["family", "case", *UNITS]]
    family = ""
    for figure in figures:
        cells = [readable(figure.value) if figure.unit == unit else "" for unit in UNITS]
        rows.append([figure.family if figure.family != family else "", figure.case, *cells])
        family = figure.family
    return rows


def readable(value: float) -> str:
    """Return a figure with about three digits: 0.123, 1.23, 12.3, 123."""
    places = 0 if value >= 100 else 1 if value >= 10 else 2 if value >= 1 else 3
    return f"{value:.{places}f}"
