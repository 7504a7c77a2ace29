"""Find and describe devices.

pyopencl is imported only when devices are searched for, so that a host without it can use numpy.
"""

import os
import platform
import sys
from collections.abc import Iterator
from typing import Any

from paramserver_kernels.device import pip_pocl, target_cpu
from paramserver_kernels.device.target_cpu import Started
from paramserver_kernels.device.thread_affinity import spreading
from paramserver_kernels.engine.device_info import POCL, DeviceInfo

INSTALL_HINT = (
    'install one (pip install "pyopencl[pocl]" brings a CPU device on Linux x86-64, apt install '
    "pocl-opencl-icd on Debian and Ubuntu; a GPU's comes with its driver), or set device.select = "
    '"numpy" to compute without OpenCL'
)


def devices(target: str | None = None) -> list[DeviceInfo]:
    """Return every OpenCL device found, in the platforms' order; empty if there is none.

    They may fail; `paramserver_kernels.device.selection` tries them. ``target`` is as in
    `paramserver_kernels.device.target_cpu.start`, which raises DeviceError.
    """
    return [info for info, _ in found_devices(target)]


def found_devices(target: str | None = None) -> list[tuple[DeviceInfo, Any]]:
    """Return every OpenCL device found with pyopencl's own object for it."""
    started = target_cpu.start(target)
    # Give every device its target, the hidden ones too.
    found = [(device, _target(device, started)) for device in _opencl_devices()]
    shown = [pair for pair in found if not is_inline(pair[0]) or threaded(pair[0]) is None]
    return [(_describe(index, *pair), pair[0]) for index, pair in enumerate(shown)]


def is_inline(device: Any) -> bool:
    """Return True if a device is PoCL's that runs work-groups in sequence in the calling thread."""
    return bool(device.platform.name == POCL and device.name.startswith(target_cpu.INLINE))


def inline_device(device: Any) -> Any:
    """Return the inline device beside PoCL's CPU device, or None."""
    if device.platform.name != POCL or threaded(device) != device:
        return None
    return next((one for one in device.platform.get_devices() if is_inline(one)), None)


def threaded(device: Any) -> Any:
    """Return the CPU device with threads on a device's platform, or None."""
    for one in device.platform.get_devices():
        if one.name.startswith(target_cpu.THREADS) and not is_inline(one):
            return one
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
            with spreading(opencl_platform.name):  # PoCL starts its threads when first asked
                found = opencl_platform.get_devices()
        except cl.Error:  # a driver without its hardware
            continue
        yield from found


def _describe(index: int, device: Any, target: str) -> DeviceInfo:
    import pyopencl as cl

    kinds = {
        "cpu": cl.device_type.CPU,
        "gpu": cl.device_type.GPU,
    }
    kind = next((name for name, bit in kinds.items() if device.type & bit), "accelerator")
    return DeviceInfo(
        index=index,
        name=" ".join(device.name.split()),
        platform=" ".join(device.platform.name.split()),
        type=kind,
        compute_units=device.max_compute_units,
        memory_bytes=device.global_mem_size,
        driver=device.driver_version,
        target=target,
        dedicated_memory=not device.host_unified_memory,
    )


def _target(device: Any, started: Started) -> str:
    """Give a device of pip's PoCL its target, and return the CPU for which it compiles.

    If another program loaded PoCL, kernels for another CPU must not enter that program's cache.
    """
    if device.platform.name != POCL:
        return ""
    if started.name != target_cpu.NATIVE_CPU and pip_pocl.give_name(
        device, started.name, unknown=started.foreign
    ):
        return started.name
    return pip_pocl.own_name(device)


def numpy_device() -> DeviceInfo:
    """Describe the host as the device of the numpy engine."""
    import numpy as np

    return DeviceInfo(
        index=-1,
        name="numpy",
        platform="numpy",
        type="numpy",
        compute_units=os.cpu_count() or 1,
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        driver=np.__version__,
    )


def pocl_wheel_unavailable() -> bool:
    """Return True if pip has no OpenCL CPU device for this platform."""
    return not (sys.platform == "linux" and platform.machine() in ("x86_64", "AMD64"))
