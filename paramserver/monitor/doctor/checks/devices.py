"""Discovers devices, and benchmarks and verifies every kernel family on each."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from paramserver.errors import NotReady
from paramserver.monitor.doctor.checks.versions import installed
from paramserver.monitor.doctor.findings import Findings
from paramserver.monitor.doctor.probe_process import start_probe
from paramserver_kernels.device.discovery import INSTALL_HINT, pocl_wheel_unavailable
from paramserver_kernels.device.probe import PROBE_TIMEOUT, faulty_driver_hint
from paramserver_kernels.device.selection import NO_GPU_HINT
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.measure import Measurement
from paramserver_kernels.verify import CHECKS, TOLERANCE

PROBE_MODULE = "paramserver.monitor.doctor.device_probe"
DISCOVERY_TIMEOUT = 10.0
DEVICE_TIMEOUT = PROBE_TIMEOUT + 40.0
"""Seconds to wait for each result from a device; with a cold kernel cache, mostly compile time."""

UNITS = ("GFLOP/s", "GB/s", "µs")
CHECKS_PER_NOTE = 10


@dataclass(slots=True)
class DeviceRecord:
    """The results of checking one device.

    Attributes:
        device: The fields of its `DeviceInfo`; empty if it could not be opened.
        errors: The relative error of each check that gave a finite result.
        wrong: What is wrong with each check that did not pass.
        measurements: Its benchmarks.
        failure: Why the checks ended early, or "".
    """

    device: dict[str, Any] = field(default_factory=dict)
    errors: dict[str, float] = field(default_factory=dict)
    wrong: dict[str, str] = field(default_factory=dict)
    measurements: list[Measurement] = field(default_factory=list)
    failure: str = ""

    def add_result(self, name: str, result: float | str) -> None:
        """Record the relative error of a check, or the reason why the device could not run it."""
        if isinstance(result, str):
            self.wrong[name] = result
            return
        if math.isfinite(result):
            self.errors[name] = float(f"{result:.2g}")
        if result > TOLERANCE:
            self.wrong[name] = f"differs from numpy by {result:.2g}"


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


async def check_devices(
    findings: Findings, device: str | None, records: list[DeviceRecord] | None = None
) -> None:
    """Test ``device``, or all devices if it is None, and report the results to ``findings``.

    A device that fails to run normally counts as a problem only if no tested device works. Pass
    ``records`` for a full report: every operation is then checked, each device's results are appended
    to that list, and every failing device is a problem.
    """
    if device is not None:
        if reason := await _check_device(findings, device, f"--device {device}", records):
            findings.problem(reason)
        return
    try:
        devices = await find_devices()
    except NotReady as error:
        findings.problem(f"OpenCL device discovery failed: {error}", faulty_driver_hint())
        return
    if devices:
        failures = [
            await _check_device(findings, str(info.index), f"device {info}", records)
            for info in devices
        ]
        some_work = not all(failures)
        for reason in filter(None, failures):
            if some_work and records is None:
                findings.note(f"skipped: {reason}")
            else:
                findings.problem(reason)
        if some_work and len(devices) > 1:
            await _report_default_device(findings)
        if all(info.type != "gpu" for info in devices):
            findings.note(f"no GPU found; {NO_GPU_HINT}")
    elif pocl_wheel_unavailable() or records is not None:  # a report may be about PyTorch alone
        findings.note(f"no OpenCL device: {no_device_hint()}; falling back to numpy")
        if reason := await _check_device(findings, "numpy", "numpy", records):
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
        findings.note(
            f'device.select = "auto" tries {message["chosen"]} first; a GPU trains a model only if '
            "it computes a test step correctly, and faster than the CPU"
        )
    else:
        findings.problem(f"no device could be selected: {message['error']}")


async def _check_device(
    findings: Findings, select: str, name: str, records: list[DeviceRecord] | None
) -> str:
    """Check one device and report its measurements, including those taken before a failure.

    Returns:
        Why the device failed to run, or "". Incorrect results are not returned but reported as
        a problem here, even if other devices work.
    """
    record = DeviceRecord()
    mode = "basic" if records is None else "all"
    during = ""
    try:
        async with start_probe(PROBE_MODULE, select, mode, timeout=DEVICE_TIMEOUT) as probe:
            while True:
                message = await probe.receive()
                if "end" in message or "error" in message:
                    break
                during = f" in {message['checking']}" if "checking" in message else ""
                _record_message(findings, record, message)
            record.failure = message.get("error", "")
    except NotReady as error:
        record.failure = f"{name} failed{during}: {error}"
    if records is not None:
        records.append(record)
    if record.measurements:
        findings.table(measurement_rows(record.measurements), "<<>>>")
    if record.wrong:
        (check, reason), *others = record.wrong.items()
        also = f"; also failed: {', '.join(dict(others))}" if others else ""
        findings.problem(
            f"{name} fails the check {check}: {reason}{also}",
            "update its driver, or choose another device with device.select",
        )
    elif not record.failure:
        findings.ok("results match numpy")
    return record.failure


def _record_message(findings: Findings, record: DeviceRecord, message: dict[str, Any]) -> None:
    """Add a message of the probe process to a device's record, and show the progress."""
    if "device" in message:
        record.device = message["device"]
        info = DeviceInfo(**message["device"])
        findings.ok(f"{info}, driver {info.driver}; opened in {message['seconds']:.1f} s")
    elif "measurement" in message:
        record.measurements.append(Measurement(**message["measurement"]))
    elif "checked" in message:
        record.add_result(message["checked"], message["result"])
        done = len(record.errors | record.wrong)
        if done % CHECKS_PER_NOTE == 0 or done == len(CHECKS):
            findings.note(f"{done} of {len(CHECKS)} checks done, {len(record.wrong)} failed")


def measurement_rows(measurements: Sequence[Measurement]) -> list[list[str]]:
    """Format a device's benchmarks as the rows of a text table, with a header row.

    The columns are the family of operations, the case, and one column for each unit.
    """
    rows = [["family", "case", *UNITS]]
    for family, group in groupby(measurements, lambda one: one.family):
        for index, one in enumerate(group):
            cells = [format_number(one.value) if one.unit == unit else "" for unit in UNITS]
            rows.append(["" if index else family, one.case, *cells])
    return rows


def format_number(value: float) -> str:
    """Format a number with about three significant digits: 0.123, 1.23, 12.3, 123."""
    if value >= 100:
        places = 0
    elif value >= 10:
        places = 1
    elif value >= 1:
        places = 2
    else:
        places = 3
    return f"{value:.{places}f}"
