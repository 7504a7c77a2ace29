"""`OpenCLEngine`: the `Engine` implementation that enqueues OpenCL kernels in order."""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyopencl as cl

from paramserver_kernels.device.device import BufferRef, DeviceContext
from paramserver_kernels.device.kernel import RecordedLaunches, recording
from paramserver_kernels.device.memory import allocate_host
from paramserver_kernels.engine.arrays import Array, MappedArray
from paramserver_kernels.engine.checks import (
    check_copy,
    check_map_host,
    check_view,
)
from paramserver_kernels.engine.convolution import Convolution, ConvolutionPass
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.interface import DeviceOptimizer, Engine, ProgressCallback
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.optimizer import OptimizerSpec, coefficients
from paramserver_kernels.errors import KernelError
from paramserver_kernels.opencl.convolution import ConvolutionDispatcher
from paramserver_kernels.opencl.gemm import Gemm
from paramserver_kernels.opencl.host_memory import DeviceMappedArray, DeviceStagingArray
from paramserver_kernels.opencl.operations import Operations
from paramserver_kernels.opencl.optimizer import OptimizerProgram
from paramserver_kernels.opencl.tuning import TuningResult, prepare, tune


@dataclass(eq=False, slots=True)
class DeviceArray:
    """A contiguous device array: an OpenCL buffer and an element offset into it.

    Views share the buffer. An offset is used because OpenCL sub-buffers have alignment constraints.
    """

    owner: OpenCLEngine
    buffer: Any
    offset: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    size: int = field(init=False)

    def __post_init__(self) -> None:
        self.size = math.prod(self.shape)

    def view(self, offset: int, shape: tuple[int, ...]) -> DeviceArray:
        """Return a contiguous view that starts `offset` elements in and shares the memory."""
        check_view(self.size, offset, shape)
        return DeviceArray(self.owner, self.buffer, self.offset + offset, shape, self.dtype)

    def __repr__(self) -> str:
        return f"DeviceArray({self.dtype}{list(self.shape)} on {self.owner.info.name})"


class OpenCLEngine(Engine):
    """An `Engine` on one OpenCL device. `open_engine` describes the arguments.

    The engine is not thread-safe, because OpenCL kernel objects store their arguments. In a matrix
    multiplication, a row's result is independent of the batch size and of the tiling.
    """

    def __init__(
        self,
        info: DeviceInfo,
        memory: float | None = None,
        *,
        autotune: bool = False,
        on_progress: ProgressCallback = lambda _: None,
    ) -> None:
        self.info = info
        self.waits = 0
        self.device = DeviceContext(info, memory, on_progress)
        self._operations = Operations(self.device)
        self._gemm = Gemm(self.device)
        prepare(self.device, self._gemm, autotune=autotune)
        self._convolutions = ConvolutionDispatcher(self.device)
        self.zero_copy = info.type == "cpu"
        self.unified_memory = self.zero_copy and info.platform == POCL
        ieee = cl.device_fp_config.DENORM | cl.device_fp_config.ROUND_TO_NEAREST
        self.exact_addition = self.device.cl_device.single_fp_config & ieee == ieee

    def free_memory(self) -> int:
        """Return the bytes that are left of the limit `device.memory`."""
        return self.device.memory.limit - self.device.memory.allocated

    def _ref(self, array: Array) -> BufferRef:
        if not isinstance(array, DeviceArray) or array.owner is not self:
            raise KernelError(f"{array!r} does not belong to this engine on {self.info.name}")
        return array.buffer, array.offset

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> Array:
        """Allocate an uninitialized array in device memory."""
        element_type = np.dtype(dtype)
        buffer = self.device.buffer(math.prod(shape) * element_type.itemsize)
        return DeviceArray(self, buffer, 0, tuple(shape), element_type)

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> MappedArray:
        """Map a host array into the device without copying it; see `Engine.map_host`."""
        check_map_host(host, writable=writable)
        if not self.zero_copy:
            raise KernelError(f"{self.info.name} does not support zero-copy access to host memory")
        buffer = self.device.host_buffer(host, writable=writable)
        array = DeviceArray(self, buffer, 0, host.shape, host.dtype)
        return DeviceMappedArray(self.device, buffer, array, writable=writable)

    def staging(
        self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32
    ) -> DeviceStagingArray:
        """Allocate an uninitialized staging array; see `Engine.staging`."""
        element_type = np.dtype(dtype)
        device = self.device
        nbytes = math.prod(shape) * element_type.itemsize
        if self.unified_memory:
            buffer, raw = device.shared_buffer(nbytes)
        else:
            buffer = device.buffer(nbytes)
            raw = allocate_host(self.info, nbytes)
        host = raw[:nbytes].view(element_type).reshape(shape)
        array = DeviceArray(self, buffer, 0, tuple(shape), element_type)
        return DeviceStagingArray(device, buffer, array, host, unified=self.unified_memory)

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Enqueue a copy from host to device. Do not modify `host` until the next `wait`."""
        check_copy(target, host)
        buffer, offset = self._ref(target)
        if host.size:
            self.device.copy_in(buffer, offset * host.itemsize, host)

    def download(self, source: Array, host: np.ndarray) -> None:
        """Enqueue a copy from device to host. `host` holds the result after the next `wait`."""
        check_copy(source, host)
        buffer, offset = self._ref(source)
        if host.size:
            self.device.copy_out(buffer, offset * host.itemsize, host)

    def wait_for_copies(self) -> None:
        """Block until all enqueued copies have finished, but not the operations enqueued after them."""
        self.device.finish_copies()

    def wait(self) -> None:
        """Block until all enqueued operations have finished."""
        self.waits += 1
        self.device.finish()

    def recording(self) -> AbstractContextManager[RecordedLaunches]:
        """Return a context that records operations; see `Engine.recording`."""
        return recording(self.device)

    def _matmul(self, sizes: tuple[int, int, int], *arrays: Any, **options: Any) -> None:
        m, n, k = sizes
        self._gemm(*arrays, m=m, n=n, k=k, **options)

    def _convolve(self, kind: ConvolutionPass, call: Convolution[BufferRef]) -> None:
        self._convolutions.enqueue(kind, call)

    def _run(self, operation: Operation, arrays: Any, scalars: Any, *schedule: Any) -> None:
        self._operations.run(operation, arrays, scalars, *schedule)

    def optimizer(self, spec: OptimizerSpec) -> DeviceOptimizer:
        """Compile an optimizer that updates this engine's arrays."""
        program = OptimizerProgram(self.device, spec)

        def enqueue(arrays: list[Array], gate: Array | None, *scalars: Any) -> None:
            self.device.check_not_recording()
            weights, out, gradient, *state = map(self._ref, arrays)
            constants = coefficients(spec, *scalars)
            buffer = None if gate is None else self._ref(gate)[0]
            program.bind(weights, out, gradient, state, arrays[0].size, gate=buffer)(constants)

        return DeviceOptimizer(spec.name, enqueue)

    def tune(self) -> Iterator[TuningResult]:
        """Autotune GEMM for up to `tuning.FULL_TIMEOUT` seconds and cache the results on disk.

        Yields:
            The result for each shape class as it is measured; nothing on non-CPU devices.

        Raises:
            OSError, DeviceError: The results cannot be saved.
        """
        return tune(self.device, self._gemm)

    def close(self) -> None:
        """Wait for enqueued operations, then release the queues and the context."""
        self.device.close()
