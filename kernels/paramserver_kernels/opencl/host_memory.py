"""The OpenCL engine's mapped (zero-copy) and staging arrays."""

from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_put


class DeviceMappedArray:
    """The OpenCL engine's `MappedArray`.

    As OpenCL requires, the host owns the memory while it is mapped, and the device otherwise.
    """

    def __init__(self, device: DeviceContext, buffer: Any, array: Array, *, writable: bool) -> None:
        self._device = device
        self._buffer = buffer
        self._writable = writable
        self._mapped: Any = device.map_for_host(buffer, array.size, writable=writable)
        self.array = array

    def to_device(self) -> None:
        """Transfer ownership of the memory to the device."""
        self._device.unmap(self._mapped)
        self._mapped = None

    def to_host(self) -> None:
        """Transfer ownership of the memory to the host once all enqueued operations have finished."""
        self._mapped = self._device.map_for_host(
            self._buffer, self.array.size, writable=self._writable
        )


class DeviceStagingArray:
    """The OpenCL engine's `StagingArray`.

    If `unified` is True, the host and the device share one allocation. The host then writes directly
    into it while the device is idle, and the next kernel sees the data without a copy command. For
    small arrays, that command's overhead would take longer than the copy itself.
    """

    def __init__(
        self, device: DeviceContext, buffer: Any, array: Array, host: np.ndarray, *, unified: bool
    ) -> None:
        self._device = device
        self._buffer = buffer
        self._unified = unified
        self.array = array
        self.host = host

    def put(self, values: np.ndarray) -> None:
        """Write `values` to the first rows; see `StagingArray.put`."""
        check_put(self.array, values)
        self._device.check_not_recording()
        if self._unified and self._device.idle:
            self.host.reshape(-1)[: values.size] = values.reshape(-1)
        elif values.size:
            self._device.copy_in(self._buffer, 0, values)

    def fetch(self) -> None:
        """Make the results of all enqueued operations visible in `host` after the next `wait`."""
        self._device.check_not_recording()
        if not self._unified:
            self._device.copy_out(self._buffer, 0, self.host)
