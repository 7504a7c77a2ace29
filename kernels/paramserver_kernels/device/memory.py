"""Track and limit device allocations, because many drivers overcommit memory.

PoCL allocates any number of buffers, and the Linux OOM killer ends the process once they are used.
"""

import gc
import weakref
from typing import Any

import numpy as np
import pyopencl as cl

from paramserver_kernels.engine.device_info import NVIDIA, DeviceInfo
from paramserver_kernels.errors import DeviceOutOfMemory


class DeviceBuffer(cl.Buffer):
    """A `cl.Buffer` that supports weak references."""


ALIGNMENT = 128
"""Alignment in bytes of memory that host and device share."""


class DeviceMemory:
    """Allocates a device's buffers and enforces the `device.memory` limit.

    Args:
        info: The device.
        context: The OpenCL context to allocate in.
        device: The pyopencl device.
        limit: The most memory to allocate, in bytes, or as a fraction of the device's memory if it is
            at most 1. None allows all of the device's memory.

    Attributes:
        max_buffer_size: Maximum bytes of a single buffer.
        limit: Maximum bytes of all buffers together.
        allocated: Bytes currently allocated.
    """

    def __init__(
        self, info: DeviceInfo, context: Any, device: Any, limit: float | None = None
    ) -> None:
        self._info = info
        self._context = context
        self._configured = limit
        # NVIDIA's driver reports a quarter of its memory as the limit per buffer but allows more.
        nvidia = info.platform == NVIDIA
        self.max_buffer_size: int = info.memory_bytes if nvidia else device.max_mem_alloc_size
        if limit is None:
            limit = 1
        self.limit = int(limit * info.memory_bytes if limit <= 1 else limit)
        self.allocated = 0

    def buffer(self, nbytes: int, host: np.ndarray | None = None) -> Any:
        """Allocate a buffer, backed by `host` if given.

        Raises:
            DeviceError: The allocation exceeds the per-buffer limit or the total limit.
        """
        nbytes = max(nbytes, 4)
        self._check_limits(nbytes)
        flags = cl.mem_flags.READ_WRITE | (0 if host is None else cl.mem_flags.USE_HOST_PTR)
        buffer = DeviceBuffer(self._context, flags, nbytes, host)
        self.allocated += nbytes
        weakref.finalize(buffer, self._release, nbytes).atexit = False
        return buffer

    def shared(self, nbytes: int) -> tuple[Any, np.ndarray]:
        """Allocate an aligned buffer in host memory, and return it with a NumPy view of its bytes."""
        nbytes = max(nbytes, 4)
        self._check_limits(nbytes)
        raw = allocate_host(self._info, nbytes + ALIGNMENT)
        skip = -raw.ctypes.data % ALIGNMENT
        host = raw[skip : skip + nbytes]
        return self.buffer(nbytes, host), host

    def _check_limits(self, nbytes: int) -> None:
        if self.allocated + nbytes > self.limit:
            gc.collect()  # frees buffers that are held only by reference cycles
        if self.allocated + nbytes > self.limit:
            raise DeviceOutOfMemory(self._out_of_memory_message(nbytes))
        if nbytes > self.max_buffer_size:
            raise DeviceOutOfMemory(
                f"device {self._info} allows at most {self.max_buffer_size:,} bytes per buffer, not "
                f"{nbytes:,}: use a smaller layer or minibatch, or another device"
            )

    def _release(self, nbytes: int) -> None:
        self.allocated -= nbytes

    def _out_of_memory_message(self, nbytes: int) -> str:
        needed = f"{nbytes:,} bytes with {self.allocated:,} already in use"
        if self._configured is not None:
            return (
                f"device {self._info} is limited to {self.limit:,} bytes by device.memory = "
                f"{self._configured:g} and cannot allocate {needed}: "
                "raise the limit, or use a smaller model or minibatch"
            )
        return (
            f"device {self._info} is out of memory: cannot allocate {needed}; "
            "use a smaller model or minibatch, or another device"
        )


def allocate_host(info: DeviceInfo, nbytes: int) -> np.ndarray:
    """Allocate `nbytes` of host memory for transfers, or raise DeviceError if that fails."""
    try:
        return np.empty(nbytes, np.uint8)
    except (MemoryError, ValueError) as error:
        raise DeviceOutOfMemory(
            f"cannot allocate {nbytes:,} bytes of host memory for transfers to device {info}: "
            "use a smaller minibatch"
        ) from error
