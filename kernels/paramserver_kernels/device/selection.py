"""Choose a device by `device.select`, among the devices whose trial succeeded."""

import re
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from paramserver_kernels.device.discovery import (
    INSTALL_HINT,
    devices,
    numpy_device,
    pocl_wheel_unavailable,
)
from paramserver_kernels.device.probe import ProbeResult, check_drivers, driver_files, probe_device
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import DeviceError

TYPES = ("gpu", "cpu", "accelerator")
"""The order in which "auto" tries them."""


def select_device(
    select: str = "auto", target: str | None = None, on_progress: ProgressCallback = lambda _: None
) -> DeviceInfo:
    """Choose a device that works, and return its description.

    Args:
        select: "auto" takes a GPU, else a CPU device, else any other; numpy only if there is none and
            pip has no CPU device (anything but Linux on x86-64). "0", "1" is an index of
            `devices()`; "cpu", "gpu" and "accelerator" are types; "numpy" is the host; anything else
            is a part of a device's or platform's name. Of several GPUs one with memory of its own comes
            first. Of several CPU devices the one with the widest instructions does, then PoCL, then
            the newest version.
        target: see `paramserver_kernels.device.target_cpu.start`.
        tell: called with a line about each trial over two seconds, and each failed device.

    Raises:
        DeviceError: none works; the text names the choices, and each one's failure.
    """
    wanted = select.strip().lower()
    if wanted == "numpy":
        return numpy_device()
    check_drivers(on_progress)
    found = devices(target)
    matches = _matching(found, wanted)
    if found and not matches:
        choices = "; ".join(str(info) for info in found)
        raise DeviceError(
            f"device.select = {select!r} names no device: use one of {choices}; "
            'or "auto", "cpu", "gpu", "numpy"'
        )
    began = time.time()
    working, failed = _try_all(matches, lambda info: probe_device(info, on_progress))
    if matches and not working:  # an old failure may have been repaired
        working, failed = _try_all(matches, lambda info: probe_device(info, on_progress, began))
    if working:
        for info, trial in failed:
            on_progress(f"device {info} fails and is not used: {trial.reason}")
        best, trial = working[0]
        return replace(best, width=trial.width)
    if not found and wanted == "auto" and pocl_wheel_unavailable():
        return numpy_device()
    raise DeviceError(no_device(select, failed))


def select_gpus(
    select: str = "auto", target: str | None = None, on_progress: ProgressCallback = lambda _: None
) -> list[DeviceInfo]:
    """Return the GPU that `select_device` takes, then the others of its kind that it could have taken.

    Empty if it takes no GPU, or raises. On a machine whose only driver is pip's this costs nothing.

    Raises:
        DeviceError: a driver ends or blocks every search for devices.
    """
    wanted = select.strip().lower()
    if wanted == "numpy" or not driver_files():
        return []
    check_drivers(on_progress)
    working, _ = _try_all(
        _matching(devices(target), wanted), lambda info: probe_device(info, on_progress)
    )
    return [info for info, _ in working if info.type == "gpu" and info.kind == working[0][0].kind]


def _matching(found: Sequence[DeviceInfo], wanted: str) -> list[DeviceInfo]:
    if wanted == "auto":
        return list(found)
    if wanted.isdecimal():
        return [info for info in found if info.index == int(wanted)]
    if wanted in TYPES:
        return [info for info in found if info.type == wanted]
    if not wanted:
        return []
    return [
        info for info in found if wanted in f"{info.name} {info.platform} {info.software}".lower()
    ]


Tried = list[tuple[DeviceInfo, ProbeResult]]


def _try_all(
    among: Sequence[DeviceInfo], one: Callable[[DeviceInfo], ProbeResult]
) -> tuple[Tried, Tried]:
    """Try devices type by type; return the first type's working ones, best first, and the failed."""
    failed: Tried = []
    for kind in TYPES:
        results = [(info, one(info)) for info in among if info.type == kind]
        failed += [pair for pair in results if not pair[1].works]
        working = [pair for pair in results if pair[1].works]
        if working:
            return sorted(working, key=lambda pair: _merit(*pair), reverse=True), failed
    return [], failed


def _merit(info: DeviceInfo, trial: ProbeResult) -> tuple[int, bool, tuple[int, ...], int]:
    if info.type != "cpu":
        return int(info.dedicated_memory), False, (), -info.index
    return trial.width, info.platform == POCL, version_of(info.driver), -info.index


def version_of(driver: str) -> tuple[int, ...]:
    """Return the numbers at the start of a driver's version: (3, 0) of "3.0-rc2"."""
    match = re.match(r"\d+(\.\d+)*", driver)
    return tuple(int(part) for part in match.group().split(".")) if match else ()


def no_device(select: str, failed: Sequence[tuple[DeviceInfo, ProbeResult]]) -> str:
    """Return one line: why there is no device, and what to do."""
    asked = "" if select == "auto" else f" for device.select = {select!r}"
    if not failed:
        return f"no OpenCL device found{asked}: {INSTALL_HINT}"
    reasons = "; ".join(f"{info} fails: {trial.reason}" for info, trial in failed)
    return f"no OpenCL device works{asked}: {reasons}; {INSTALL_HINT}"
