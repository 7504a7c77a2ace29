"""Enumerate OpenCL devices.

pyopencl is imported lazily, so that a host without it can use the NumPy engine.
"""

import os
import platform
from collections.abc import Iterator
from typing import Any

from paramserver_kernels.device import target_cpu
from paramserver_kernels.device.thread_affinity import pin_driver_threads
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.operating_system import IS_LINUX, physical_memory

INSTALL_HINT = (
    'install one (pip install "pyopencl[pocl]" provides a CPU device on Linux x86-64, apt install '
    "pocl-opencl-icd on Debian and Ubuntu; GPU drivers include OpenCL), or set device.select = "
    '"numpy" to compute without OpenCL'
)


def devices(target: str | None = None) -> list[DeviceInfo]:
    """List all OpenCL devices in platform order, without checking that they work.

    Args:
        target: The CPU that PoCL compiles for; see `paramserver_kernels.device.target_cpu.start`.

    Returns:
        The devices; empty if there are none or pyopencl is not installed.

    Raises:
        DeviceError: `target` is invalid or differs from the one this process already uses.
    """
    return [info for info, _ in enumerate_devices(target)]


def enumerate_devices(target: str | None = None) -> list[tuple[DeviceInfo, Any]]:
    """List all OpenCL devices as `devices` does, each paired with its pyopencl device object."""
    target_cpu.start(target)
    visible = [
        one for one in _opencl_devices() if not is_inline(one) or threaded_device(one) is None
    ]
    return [(_describe(index, device), device) for index, device in enumerate(visible)]


def is_inline(device: Any) -> bool:
    """Return True for PoCL's single-threaded device, which runs kernels in the calling thread."""
    return bool(device.platform.name == POCL and device.name.startswith(target_cpu.INLINE_PREFIXES))


def inline_device(device: Any) -> Any:
    """Return the single-threaded counterpart of PoCL's multithreaded CPU device, or None."""
    if device.platform.name != POCL or threaded_device(device) != device:
        return None
    return next((sibling for sibling in device.platform.get_devices() if is_inline(sibling)), None)


def threaded_device(device: Any) -> Any:
    """Return the multithreaded CPU device on the platform of `device`, or None."""
    for sibling in device.platform.get_devices():
        if sibling.name.startswith(target_cpu.THREADED_PREFIXES) and not is_inline(sibling):
            return sibling
    return None


def _opencl_devices() -> Iterator[Any]:
    try:
        import pyopencl as cl
    except ImportError:
        return
    try:
        platforms = cl.get_platforms()
    except cl.Error:  # the loader raises if no platform is installed
        return
    for opencl_platform in platforms:
        try:
            with pin_driver_threads(opencl_platform.name):  # PoCL starts its threads here
                detected = opencl_platform.get_devices()
        except cl.Error:  # a driver without its hardware
            continue
        yield from detected


def _describe(index: int, device: Any) -> DeviceInfo:
    import pyopencl as cl

    kinds = {"cpu": cl.device_type.CPU, "gpu": cl.device_type.GPU}
    kind = next((name for name, bit in kinds.items() if device.type & bit), "accelerator")
    return DeviceInfo(
        index=index,
        name=" ".join(device.name.split()),
        platform=" ".join(device.platform.name.split()),
        type=kind,
        compute_units=device.max_compute_units,
        memory_bytes=device.global_mem_size,
        driver=device.driver_version,
        target=_target(device),
        dedicated_memory=not device.host_unified_memory,
    )


def _target(device: Any) -> str:
    """Return the CPU that a device of PoCL compiles for, and "" for any other device."""
    triple, mark, name = device.version.rpartition("linux-gnu-")
    return name.strip() if mark and "HSTR" in triple else ""


def numpy_device() -> DeviceInfo:
    """Return the `DeviceInfo` of the NumPy engine, which runs on the host."""
    import numpy as np

    return DeviceInfo(
        index=-1,
        name="numpy",
        platform="numpy",
        type="numpy",
        compute_units=os.cpu_count() or 1,
        memory_bytes=physical_memory(),
        driver=np.__version__,
    )


def pocl_wheel_unavailable() -> bool:
    """Return True if pip cannot install PoCL on this platform (anything but Linux on x86-64)."""
    return not (IS_LINUX and platform.machine() in ("x86_64", "AMD64"))
