"""A float64 NumPy engine, used for inference and as ground truth for the float32 kernels."""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.reference.engine import HostArray, HostMappedArray, NumpyEngine


class Float64Array(HostArray):
    """A float64 array that reports dtype float32, so that it passes the operations' dtype checks."""

    def __init__(self, data: np.ndarray) -> None:
        super().__init__(data)
        if data.dtype == np.float64:
            self.dtype = np.dtype(np.float32)

    def view(self, offset: int, shape: tuple[int, ...]) -> Float64Array:
        """Return a contiguous view that starts `offset` elements in and shares the memory."""
        return Float64Array(super().view(offset, shape).data)


class Float64Engine(NumpyEngine):
    """A `NumpyEngine` that computes in float64. Uploads and downloads convert the dtype."""

    def __init__(self) -> None:
        super().__init__(DeviceInfo(-1, "float64", "numpy", "numpy", 1, 0, np.__version__))

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> HostArray:
        """Allocate an uninitialized array, substituting float64 for float32."""
        return Float64Array(np.empty(shape, np.float64 if dtype is np.float32 else dtype))

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> HostMappedArray:
        """Wrap a host array of any float dtype without copying it."""
        return HostMappedArray(Float64Array(host))

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Copy from `host` synchronously, converting the dtype."""
        self._ref(target).reshape(-1)[...] = host.reshape(-1)

    def download(self, source: Array, host: np.ndarray) -> None:
        """Copy to `host` synchronously, converting the dtype."""
        host[...] = self._ref(source).reshape(host.shape)
