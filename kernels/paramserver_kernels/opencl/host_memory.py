"""Host memory in which an OpenCL CPU device computes."""

from __future__ import annotations

from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.engine.checks import check_put
from paramserver_kernels.engine.interface import Array


class SharedMirror:
    """A host array in whose memory the device computes; it has one owner at a time.

    As OpenCL demands, the host owns the memory while it is mapped, and the kernels own it otherwise.
    """

    def __init__(self, device: DeviceContext, buffer: Any, array: Array, *, writable: bool) -> None:
        self._device = device
        self._buffer = buffer
        self._written = writable
        self._mapped: Any = device.map_for_host(buffer, array.size, writable=writable)
        self.array = array

    def __repr__(self) -> str:
        return f"<SharedMirror of {self.array!r}>"

    def to_device(self) -> None:
        """Give the memory to the kernels."""
        self._device.unmap(self._mapped)
        self._mapped = None

    def to_host(self) -> None:
        """Give the memory to the host after everything enqueued."""
        self._mapped = self._device.map_for_host(
            self._buffer, self.array.size, writable=self._written
        )


class SharedArray:
    """An array that host and device exchange, in one memory if the device needs no maps.

    A command for a few bytes costs many times what the bytes do. In one memory the host writes while
    the device is idle, and the device's next kernel sees it without a command.
    """

    def __init__(
        self, device: DeviceContext, buffer: Any, array: Array, host: np.ndarray, *, one: bool
    ) -> None:
        self._device = device
        self._buffer = buffer
        self._one = one
        self.array = array
        self.host = host

    def __repr__(self) -> str:
        return f"<SharedArray of {self.array!r}>"

    def put(self, values: np.ndarray) -> None:
        """Let the device see values in the first rows; see `StagingArray.put`."""
        check_put(self.array, values)
        self._device.only_now()
        if self._one and self._device.idle:
            self.host.reshape(-1)[: values.size] = values.reshape(-1)
        elif values.size:
            self._device.copy_in(self._buffer, 0, values)

    def fetch(self) -> None:
        """Let the host see the results so far; see `StagingArray.fetch`."""
        self._device.only_now()
        if not self._one:
            self._device.copy_out(self._buffer, 0, self.host)
