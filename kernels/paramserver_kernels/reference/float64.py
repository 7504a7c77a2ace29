"""An engine in float64, on the host: for predictions and as the measure of float32."""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import Array
from paramserver_kernels.reference.engine import HostArray, HostMirror, NumpyEngine


class Precise(HostArray):
    """An array in float64 that passes for float32 where types are checked."""

    def __init__(self, data: np.ndarray) -> None:
        super().__init__(data)
        if data.dtype == np.float64:
            self.dtype = np.dtype(np.float32)

    def view(self, offset: int, shape: tuple[int, ...]) -> Precise:
        """Return a contiguous view that starts `offset` elements in and shares the memory."""
        return Precise(super().view(offset, shape).data)


class Float64Engine(NumpyEngine):
    """The references in float64; arrays of any float type are copied to it and from it."""

    def __init__(self) -> None:
        super().__init__(DeviceInfo(-1, "float64", "numpy", "numpy", 1, 0, np.__version__))

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> HostArray:
        """Return an uninitialized array, in float64 in place of float32."""
        return Precise(np.empty(shape, np.float64 if dtype is np.float32 else dtype))

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> HostMirror:
        """Return a mirror of a host array of any float type."""
        return HostMirror(Precise(host))

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Copy from `host` at once."""
        plain(target).reshape(-1)[...] = host.reshape(-1)

    def download(self, source: Array, host: np.ndarray) -> None:
        """Copy to `host` at once."""
        host[...] = plain(source).reshape(host.shape)


def plain(array: Array) -> np.ndarray:
    """Return what an array of numpy's engines holds, in place."""
    assert isinstance(array, HostArray)
    return array.data
