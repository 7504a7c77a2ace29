"""The limit on the memory of one device's buffers: many drivers promise more than there is.

PoCL allocates any number of buffers, and Linux ends the process when they are filled.
"""

import gc
import weakref
from typing import Any

import numpy as np
import pyopencl as cl

from paramserver_kernels.engine.device_info import NVIDIA, DeviceInfo
from paramserver_kernels.errors import DeviceError


class DeviceBuffer(cl.Buffer):
    """pyopencl's buffer, which by itself takes no weak references."""


ALIGNMENT = 128
"""Alignment in bytes of memory that host and device share."""


class DeviceMemory:
    """The bytes that a device's buffers take until they are dropped, and their limit."""

    def __init__(
        self, info: DeviceInfo, context: Any, device: Any, bound: float | None = None
    ) -> None:
        """Limit the memory of a device by `device.memory`.

        Args:
            info: the device, whose own memory is the limit if no bound is given.
            context: the context of the buffers.
            device: pyopencl's own object for it.
            bound: bytes, or up to 1 a share of the device's memory.
        """
        self._info = info
        self._context = context
        self._given = bound
        # NVIDIA's driver says that a buffer may have a quarter of its memory, and gives more.
        nvidia = info.platform == NVIDIA
        self.largest: int = info.memory_bytes if nvidia else device.max_mem_alloc_size
        """Most bytes of one buffer."""
        if bound is None:
            bound = 1
        self.limit = int(bound * info.memory_bytes if bound <= 1 else bound)
        """Most bytes of all buffers together."""
        self.allocated = 0
        """Bytes of all buffers now."""

    def __repr__(self) -> str:
        return f"<DeviceMemory of {self._info.name}: {self.allocated} of {self.limit} bytes>"

    def buffer(self, nbytes: int, host: np.ndarray | None = None) -> Any:
        """Return a new buffer, in its own memory or in a host array's.

        Raises:
            DeviceError: it is over the device's limit for one buffer, or over the limit for all.
        """
        nbytes = max(nbytes, 4)
        self._admit(nbytes)
        flags = cl.mem_flags.READ_WRITE | (0 if host is None else cl.mem_flags.USE_HOST_PTR)
        buffer = DeviceBuffer(self._context, flags, nbytes, host)
        self.allocated += nbytes
        weakref.finalize(buffer, self._give_back, nbytes).atexit = False
        return buffer

    def shared(self, nbytes: int) -> tuple[Any, np.ndarray]:
        """Return a new buffer in the host's memory, and its bytes. Raises as `buffer`."""
        nbytes = max(nbytes, 4)
        self._admit(nbytes)
        raw = host_bytes(self._info, nbytes + ALIGNMENT)
        skip = -raw.ctypes.data % ALIGNMENT
        host = raw[skip : skip + nbytes]
        return self.buffer(nbytes, host), host

    def _admit(self, nbytes: int) -> None:
        if self.allocated + nbytes > self.limit:
            gc.collect()  # buffers that only a reference cycle holds are not in use
        if self.allocated + nbytes > self.limit:
            raise DeviceError(self._refusal(nbytes))
        if nbytes > self.largest:
            raise DeviceError(
                f"device {self._info} gives at most {self.largest:,} bytes at once, not "
                f"{nbytes:,}: use a smaller layer or minibatch, or another device"
            )

    def _give_back(self, nbytes: int) -> None:
        self.allocated -= nbytes

    def _refusal(self, nbytes: int) -> str:
        needed = f"{nbytes:,} bytes beside {self.allocated:,} taken"
        if self._given is not None:
            return (
                f"device {self._info} may give {self.limit:,} bytes by device.memory = "
                f"{self._given:g}, not {needed}: raise it, or use a smaller model or minibatch"
            )
        return (
            f"device {self._info} is out of memory: it cannot give {needed}; "
            "use a smaller model or minibatch, or another device"
        )


def host_bytes(info: DeviceInfo, nbytes: int) -> np.ndarray:
    """Return `nbytes` of the host's memory; raise DeviceError if they are not available."""
    try:
        return np.empty(nbytes, np.uint8)
    except (MemoryError, ValueError) as error:
        raise DeviceError(
            f"this machine has no {nbytes:,} bytes to exchange with device {info}: use a smaller "
            "minibatch"
        ) from error
