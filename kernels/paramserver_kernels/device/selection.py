"""Select a working device according to the `device.select` setting."""

import re
import time
from collections.abc import Sequence
from dataclasses import replace

from paramserver_kernels.device.discovery import (
    INSTALL_HINT,
    devices,
    numpy_device,
    pocl_wheel_unavailable,
)
from paramserver_kernels.device.probe import ProbeResult, check_drivers, icd_files, probe_device
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.interface import ProgressCallback
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.operating_system import IS_LINUX

DEVICE_TYPES = ("gpu", "cpu", "accelerator")
"""The device types, in the order in which `device.select = "auto"` prefers them."""
ALL = "all"
"""The selector that asks for one worker per GPU. A single process treats it like "auto"."""
NO_GPU_HINT = "a GPU appears only if its vendor's OpenCL driver is installed"


def select_device(
    select: str = "auto", target: str | None = None, on_progress: ProgressCallback = lambda _: None
) -> DeviceInfo:
    """Return the best device that matches `select` and passes its probe.

    Among GPUs, discrete ones are preferred. CPU devices are ranked by SIMD width, then PoCL over
    other platforms, then driver version. A probe knows no model, so before a GPU trains one, it must
    also pass the smoke test of `nodes.builtin.learning.smoke_test`.

    Args:
        select: "auto" prefers a GPU, then a CPU device, then any other, and falls back to NumPy only
            if no CPU device is installed and pip has none (anything but Linux on x86-64). Otherwise an
            index into `devices()`, a type ("cpu", "gpu", "accelerator"), "numpy", or a substring of a
            device or platform name.
        target: The CPU that PoCL compiles for; see `paramserver_kernels.device.target_cpu.start`.
        on_progress: Called with a message about each slow probe and each skipped device.

    Raises:
        DeviceError: No device matches, or every match fails; the message gives the reasons.
    """
    selector = select.strip().lower()
    if selector == "numpy":
        return numpy_device()
    check_drivers(on_progress)
    available = devices(target)
    matches = _matching(available, selector)
    if available and not matches:
        choices = "; ".join(str(info) for info in available)
        types = dict.fromkeys(info.type for info in available)
        names = ", ".join(f'"{name}"' for name in ("auto", ALL, *types, "numpy"))
        hint = "" if "gpu" in types else f"; {NO_GPU_HINT}"
        raise DeviceError(
            f"device.select = {select!r} matches no device: use one of {choices}; or {names}{hint}"
        )
    start_time = time.time()
    working, failed = _probe_all(matches, on_progress)
    lacks_cpu = pocl_wheel_unavailable() and not _matching(available, "cpu")
    may_use_numpy = lacks_cpu and selector in ("auto", ALL)
    if matches and not working and not may_use_numpy:  # cached failures may be stale: probe again
        working, failed = _probe_all(matches, on_progress, start_time)
    if not working and not may_use_numpy:
        raise DeviceError(_no_device_message(select, failed))
    for info, result in failed:
        on_progress(f"skipping device {info}, which failed its self-test: {result.reason}")
    return working[0] if working else numpy_device()


def select_cpu(select: str = "auto", target: str | None = None) -> DeviceInfo:
    """Return a device that computes in host memory, even if `select` picks a GPU.

    That is the selected device itself if it is a CPU device or NumPy. Otherwise it is the best
    working CPU device, or NumPy if there is none. The arguments and errors are as in `select_device`.
    """
    info = select_device(select, target)
    return info if info.is_host else best_cpu(target)


def best_cpu(target: str | None = None) -> DeviceInfo:
    """Return the best CPU device that passes its probe, or NumPy. Call `check_drivers` first."""
    return next(iter(working_devices("cpu", target)), numpy_device())


def working_devices(kind: str, target: str | None = None) -> list[DeviceInfo]:
    """Return the devices of one type that pass their probe, best first. Call `check_drivers` first."""
    working, _ = _probe_all(_matching(devices(target), kind), lambda _: None)
    return working


def select_gpus(
    select: str = "auto", target: str | None = None, on_progress: ProgressCallback = lambda _: None
) -> list[DeviceInfo]:
    """Return the GPU that `select_device` picks, followed by the other matching GPUs of its kind.

    Takes the same arguments as `select_device`. Returns at once if Linux has no system driver.

    Returns:
        The working GPUs, best first; empty if no GPU would be selected.

    Raises:
        DeviceError: A driver crashes or hangs during device enumeration.
    """
    selector = select.strip().lower()
    if selector == "numpy" or (IS_LINUX and not icd_files()):  # Apple's driver has no ICD file
        return []
    check_drivers(on_progress)
    working, _ = _probe_all(_matching(devices(target), selector), on_progress)
    return [info for info in working if info.type == "gpu" and info.kind == working[0].kind]


def selects_all(select: str) -> bool:
    """Return True if a `device.select` value asks for one worker per GPU."""
    return select.strip().lower() == ALL


def select_all(
    target: str | None = None, on_progress: ProgressCallback = lambda _: None
) -> list[DeviceInfo]:
    """Return the devices on which `device.select = "all"` starts workers, ordered by index.

    These are the working GPUs. A GPU that several drivers expose is listed only once, and integrated
    GPUs are left out if there is a discrete GPU. If there is no GPU, the function reports that to
    `on_progress`, and returns the device that "auto" selects along with any identical devices. The
    arguments are as in `select_device`.

    Raises:
        DeviceError: No device works.
    """
    best = select_device("auto", target, on_progress)
    working, _ = _probe_all(devices(target), on_progress)
    ranked = working or [best]
    if best.type == "gpu":
        platforms = {info.name: info.platform for info in reversed(ranked)}
        chosen = [
            info
            for info in ranked
            if info.dedicated_memory == best.dedicated_memory
            and info.platform == platforms[info.name]
        ]
    else:
        chosen = [info for info in ranked if info.label == best.label]
        on_progress(f"no GPU found: using {best.name} instead")
    return sorted(chosen, key=lambda info: info.index)


def _matching(available: Sequence[DeviceInfo], selector: str) -> list[DeviceInfo]:
    if selector in ("auto", ALL):
        return list(available)
    if selector.isdecimal():
        return [info for info in available if info.index == int(selector)]
    if selector in DEVICE_TYPES:
        return [info for info in available if info.type == selector]
    if not selector:
        return []
    return [
        info
        for info in available
        if selector in f"{info.name} {info.platform} {info.software}".lower()
    ]


def _probe_all(
    candidates: Sequence[DeviceInfo], on_progress: ProgressCallback, since: float | None = None
) -> tuple[list[DeviceInfo], list[tuple[DeviceInfo, ProbeResult]]]:
    """Probe the candidates one device type at a time, until a type has a working device.

    `on_progress` and `since` are passed on to `probe_device`.

    Returns:
        The working devices of that type with their SIMD widths, best first, and all devices that failed
        their probe.
    """
    failed: list[tuple[DeviceInfo, ProbeResult]] = []
    for kind in DEVICE_TYPES:
        of_kind = [info for info in candidates if info.type == kind]
        results = [(info, probe_device(info, on_progress, since)) for info in of_kind]
        failed += [(info, result) for info, result in results if not result.ok]
        working = [replace(info, width=result.width) for info, result in results if result.ok]
        if working:
            return sorted(working, key=_rank, reverse=True), failed
    return [], failed


def _rank(info: DeviceInfo) -> tuple[int, bool, tuple[int, ...], int]:
    if info.type != "cpu":
        return int(info.dedicated_memory), False, (), -info.index
    return info.width, info.platform == POCL, parse_version(info.driver), -info.index


def parse_version(driver: str) -> tuple[int, ...]:
    """Return the leading numbers of a driver version: (3, 0) for "3.0-rc2"."""
    match = re.match(r"\d+(\.\d+)*", driver)
    return tuple(int(part) for part in match.group().split(".")) if match else ()


def _no_device_message(select: str, failed: Sequence[tuple[DeviceInfo, ProbeResult]]) -> str:
    """Return a one-line explanation of why no device is usable, with a suggested fix."""
    scope = "" if select == "auto" else f" for device.select = {select!r}"
    if not failed:
        return f"no OpenCL device found{scope}: {INSTALL_HINT}"
    reasons = "; ".join(f"{info} failed: {result.reason}" for info, result in failed)
    return f"no OpenCL device works{scope}: {reasons}; {INSTALL_HINT}"
