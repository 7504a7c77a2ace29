"""Searches for the best tiling of a device's products, and reports its gain over the model's."""

from __future__ import annotations

import math
from collections.abc import Callable

from paramserver.doctor.checks.devices import TRIAL, find_devices, no_device_hint
from paramserver.doctor.findings import Findings
from paramserver.doctor.trial_process import LONGEST, started
from paramserver.errors import NotReady
from paramserver_kernels.engine.device_info import DeviceInfo


async def tune_devices(device: str | None, say: Callable[[str], None]) -> int:
    """Search on one device, or on every device found, for 2 minutes each at most; keep the results.

    Returns the exit code: 0 without a fault, 3 otherwise.
    """
    findings = Findings(say)
    say("Products with a better tiling than the model's (ratio: larger is better)")
    try:
        names = [str(info.index) for info in await find_devices()] if device is None else [device]
    except NotReady as error:
        findings.fault(f"looking for OpenCL devices failed: {error}")
        return findings.end()
    if not names:
        findings.fault("no OpenCL device found", no_device_hint())
    for name in names:
        await _tune(findings, name)
    return findings.end()


async def _tune(findings: Findings, select: str) -> None:
    rows: list[list[str]] = []
    ratios: list[float] = []
    try:
        async with started(TRIAL, select, "tune", timeout=LONGEST) as trial:
            told = await trial.receive()
            if "device" in told:
                findings.ok(str(DeviceInfo(**told["device"])))
                told = await trial.receive()
            while "of" in told:
                ratios.append(told["ratio"])
                if told["choice"] is not None:
                    columns, items = told["choice"]
                    rows.append([told["of"], f"{columns} columns", f"{items} items a unit"])
                    rows[-1].append(f"{told['ratio']:.2f}")
                told = await trial.receive()
    except NotReady as error:
        told = {"error": f"device {select} failed: {error}"}
    findings.table(rows, "<>>>")
    if "error" in told:
        findings.fault(told["error"])
    elif ratios:
        mean = math.exp(sum(map(math.log, ratios)) / len(ratios))
        findings.ok(f"{len(rows)} of {len(ratios)} classes of shapes gain; mean ratio {mean:.3f}")
    else:
        findings.note("nothing to choose on this device")
