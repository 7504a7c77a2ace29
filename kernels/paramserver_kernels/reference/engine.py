"""`NumpyEngine`: the `Engine` implementation that runs the NumPy references."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_copy,
    check_map_host,
    check_put,
    check_view,
)
from paramserver_kernels.engine.convolution import Convolution, ConvolutionPass
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import DeviceOptimizer, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.optimizer import OptimizerSpec, Update
from paramserver_kernels.errors import DeviceOutOfMemory, KernelError
from paramserver_kernels.reference import matmul_conv
from paramserver_kernels.reference.optimizer import ReferenceOptimizer

_CONVOLUTIONS = {
    "forward": matmul_conv.convolve,
    "backward_data": matmul_conv.convolve_backward_data,
    "backward_filter": matmul_conv.convolve_backward_filter,
}


class HostArray:
    """An array in host memory."""

    __slots__ = ("data", "dtype", "shape", "size")

    def __init__(self, data: np.ndarray) -> None:
        self.data = data
        self.shape: tuple[int, ...] = data.shape
        self.dtype: np.dtype[Any] = data.dtype
        self.size = data.size

    def view(self, offset: int, shape: tuple[int, ...]) -> HostArray:
        """Return a contiguous view that starts `offset` elements in and shares the memory."""
        count = check_view(self.size, offset, shape)
        return HostArray(self.data.reshape(-1)[offset : offset + count].reshape(shape))

    def __repr__(self) -> str:
        return f"HostArray({self.dtype}{list(self.shape)})"


class HostMappedArray:
    """The NumPy engine's `MappedArray`, which simply wraps the host array."""

    def __init__(self, array: HostArray) -> None:
        self.array = array

    def to_device(self) -> None:
        """Do nothing, because the NumPy engine computes directly in the host array."""

    def to_host(self) -> None:
        """Do nothing, because the NumPy engine computes directly in the host array."""


class HostStagingArray:
    """The NumPy engine's `StagingArray`: one array shared by host and engine."""

    def __init__(self, engine: NumpyEngine, array: HostArray) -> None:
        self._engine = engine
        self.array = array
        self.host = array.data

    def put(self, values: np.ndarray) -> None:
        """Copy `values` into the first rows synchronously."""
        check_put(self.array, values)
        self._engine.check_not_recording()
        self.host.reshape(-1)[: values.size] = values.reshape(-1)

    def fetch(self) -> None:
        """Copy nothing, because the NumPy engine writes its results directly to `host`."""
        self._engine.check_not_recording()


class RecordedOperations:
    """A recorded sequence of NumPy operations. Calling the object replays them."""

    def __init__(self) -> None:
        self.operations: list[Callable[[], None]] = []

    def __call__(self) -> None:
        """Run all recorded operations in order."""
        with np.errstate(all="ignore"):  # see `NumpyEngine`
            for operation in self.operations:
                operation()


class NumpyEngine(Engine):
    """An `Engine` that runs every operation synchronously with NumPy.

    Matmuls use NumPy's BLAS, so unlike on the OpenCL engine a row's result may depend on the batch
    size.

    Like a device, this engine shows a floating-point error only as NaN or infinity in its results.
    NumPy's warnings rely on the CPU's flags, which OpenBLAS may also set for finite results.
    """

    def __init__(self, info: DeviceInfo) -> None:
        self.info = info
        self.waits = 0
        self.zero_copy = self.unified_memory = self.exact_addition = True
        self._recorded: list[Callable[[], None]] | None = None

    def free_memory(self) -> int:
        """Return the size of the host's memory, because this engine does not count its arrays."""
        return self.info.memory_bytes

    @contextmanager
    def recording(self) -> Iterator[RecordedOperations]:
        """Record the block's operations; see `Engine.recording`."""
        if self._recorded is not None:
            raise KernelError("a recording is already active")
        replay = RecordedOperations()
        self._recorded = replay.operations
        try:
            yield replay
        finally:
            self._recorded = None

    def _dispatch(self, operation: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Run an operation, or record it if a recording is active."""
        if self._recorded is None:
            with np.errstate(all="ignore"):
                operation(*args, **kwargs)
        else:
            self._recorded.append(partial(operation, *args, **kwargs))

    def check_not_recording(self) -> None:
        """Raise KernelError if a recording is active.

        Operations that cannot be recorded, such as copies and waits, call this method first.
        """
        if self._recorded is not None:
            raise KernelError(
                "copies, waits and optimizers cannot be recorded: call them outside the recording"
            )

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> HostArray:
        """Return an uninitialized array in host memory."""
        try:
            return HostArray(np.empty(shape, dtype))
        except (MemoryError, ValueError) as error:
            raise DeviceOutOfMemory(
                f"device {self.info} is out of memory ({error}): use a smaller model or minibatch"
            ) from error

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> HostMappedArray:
        """Wrap a host array without copying it; see `Engine.map_host`."""
        check_map_host(host, writable=writable)
        return HostMappedArray(HostArray(host))

    def staging(
        self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32
    ) -> HostStagingArray:
        """Allocate a staging array; see `Engine.staging`."""
        return HostStagingArray(self, self.empty(shape, dtype))

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Copy from `host` synchronously."""
        self.check_not_recording()
        check_copy(target, host)
        self._ref(target).reshape(-1)[:] = host.reshape(-1)

    def download(self, source: Array, host: np.ndarray) -> None:
        """Copy to `host` synchronously."""
        self.check_not_recording()
        check_copy(source, host)
        host[...] = self._ref(source).reshape(host.shape)

    def wait_for_copies(self) -> None:
        """Return at once, because copies are synchronous."""
        self.check_not_recording()

    def wait(self) -> None:
        """Count the call in `waits`. There is nothing to wait for, as operations are synchronous."""
        self.check_not_recording()
        self.waits += 1

    def _ref(self, array: Array) -> np.ndarray:
        if not isinstance(array, HostArray):
            raise KernelError(f"{array!r} belongs to another engine, not the numpy engine")
        return array.data

    def _matmul(self, sizes: tuple[int, int, int], *arrays: Any, **options: Any) -> None:
        self._dispatch(matmul_conv.matmul, *arrays, **options)

    def _convolve(self, kind: ConvolutionPass, call: Convolution[np.ndarray]) -> None:
        self._dispatch(_CONVOLUTIONS[kind], call)

    def _run(self, operation: Operation, arrays: Any, scalars: Any, *schedule: Any) -> None:
        self._dispatch(operation.reference, *arrays, *scalars)

    def optimizer(self, spec: OptimizerSpec) -> DeviceOptimizer:
        """Return the reference optimizer, adapted to this engine's arrays."""
        reference = ReferenceOptimizer(spec)

        def enqueue(arrays: list[Array], gate: Array | None, *scalars: Any) -> None:
            self.check_not_recording()
            if gate is not None and not self._ref(gate).max() <= self._ref(gate)[-1]:
                return
            old, new, grad, *state = map(self._ref, arrays)
            scale, rate, step, momentum, decay_rate = scalars
            required = old, new, tuple(state), grad, scale, rate, step
            reference.apply(Update(*required, momentum=momentum, decay_rate=decay_rate))

        return DeviceOptimizer(spec.name, enqueue)

    def close(self) -> None:
        """Do nothing, because there is no device to release."""
