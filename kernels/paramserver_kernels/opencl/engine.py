"""`OpenCLEngine`: the `Engine` implementation that enqueues OpenCL kernels in order."""

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext
from paramserver_kernels.device.kernel import RecordedLaunches, recording
from paramserver_kernels.device.memory import allocate_host
from paramserver_kernels.engine.checks import (
    check_backward_data,
    check_backward_filter,
    check_convolve,
    check_copy,
    check_map_host,
    check_matmul,
    check_optimizer,
    check_view,
)
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.epilogue import NO_EPILOGUE, Epilogue
from paramserver_kernels.engine.interface import (
    Array,
    DeviceOptimizer,
    GemmLayout,
    MappedArray,
    ProgressCallback,
)
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.engine.optimizer import OptimizerSpec, coefficients, state_count
from paramserver_kernels.engine.window import Window
from paramserver_kernels.errors import KernelError
from paramserver_kernels.opencl.convolution import ConvolutionDispatcher
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape
from paramserver_kernels.opencl.gemm import Gemm
from paramserver_kernels.opencl.host_memory import DeviceMappedArray, DeviceStagingArray
from paramserver_kernels.opencl.operations import Operations
from paramserver_kernels.opencl.optimizer import OptimizerProgram
from paramserver_kernels.opencl.tuning import TuningResult, prepare, tune


class DeviceArray:
    """A contiguous device array: an OpenCL buffer and an element offset into it.

    Views share the buffer. An offset is used because OpenCL sub-buffers have alignment constraints.
    """

    __slots__ = ("buffer", "dtype", "offset", "owner", "shape", "size")

    def __init__(
        self,
        owner: "OpenCLEngine",
        buffer: Any,
        offset: int,
        shape: tuple[int, ...],
        dtype: np.dtype[Any],
    ) -> None:
        self.owner = owner
        self.buffer = buffer
        self.offset = offset
        self.shape = shape
        self.dtype = dtype
        self.size = math.prod(shape)

    def view(self, offset: int, shape: tuple[int, ...]) -> "DeviceArray":
        """Return a contiguous view that starts `offset` elements in and shares the memory."""
        check_view(self.size, offset, shape)
        return DeviceArray(self.owner, self.buffer, self.offset + offset, shape, self.dtype)

    def __repr__(self) -> str:
        return f"DeviceArray({self.dtype}{list(self.shape)} on {self.owner.info.name})"


class OpenCLEngine:
    """An `Engine` on one OpenCL device; see `open_engine` for the arguments.

    Not thread-safe, because OpenCL kernel objects store their arguments.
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
        self._convolution = ConvolutionDispatcher(self.device)
        self.zero_copy = info.type == "cpu"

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
        element_type, device = np.dtype(dtype), self.device
        nbytes = math.prod(shape) * element_type.itemsize
        if unified := self.zero_copy and self.info.platform == POCL:
            buffer, raw = device.shared_buffer(nbytes)
        else:
            buffer, raw = device.buffer(nbytes), allocate_host(self.info, nbytes)
        host = raw[:nbytes].view(element_type).reshape(shape)
        array = DeviceArray(self, buffer, 0, tuple(shape), element_type)
        return DeviceStagingArray(device, buffer, array, host, unified=unified)

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Enqueue a host-to-device copy; `host` must not be modified until the next `wait`."""
        check_copy(target, host)
        buffer, offset = self._ref(target)
        if host.size:
            self.device.copy_in(buffer, offset * host.itemsize, host)

    def download(self, source: Array, host: np.ndarray) -> None:
        """Enqueue a device-to-host copy; `host` is valid after the next `wait`."""
        check_copy(source, host)
        buffer, offset = self._ref(source)
        if host.size:
            self.device.copy_out(buffer, offset * host.itemsize, host)

    def wait(self) -> None:
        """Block until all enqueued operations have finished."""
        self.waits += 1
        self.device.finish()

    def recording(self) -> AbstractContextManager[RecordedLaunches]:
        """Return a context that records operations; see `Engine.recording`."""
        return recording(self.device)

    def matmul(
        self,
        a: Array,
        b: Array,
        out: Array,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
        *,
        layout: GemmLayout = "nn",
        column_sums: Array | None = None,
    ) -> None:
        """Enqueue a matrix multiplication; see `Engine.matmul`.

        A row's result is independent of the batch size and of the tiling.
        """
        m, n, k = check_matmul(a, b, out, epilogue, layout, column_sums)
        arrays = (self._ref(a), self._ref(b), self._ref(out))
        sums = None if column_sums is None else self._ref(column_sums)
        self._gemm(*arrays, epilogue.map(self._ref), layout=layout, m=m, n=n, k=k, column_sums=sums)

    def convolve(
        self,
        x: Array,
        weights: Array,
        out: Array,
        window: Window,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Enqueue a convolution; see `Engine.convolve`."""
        check_convolve(x, weights, out, window, epilogue)
        arrays = (self._ref(x), self._ref(weights), self._ref(out))
        shape = _convolution_shape(x, weights, window)
        kernels = self._convolution.select(shape.channels, shape.filters, shape.output_size[1])
        kernels.forward(shape, *arrays, epilogue.map(self._ref))

    def convolve_backward_data(
        self,
        grad_output: Array,
        weights: Array,
        out: Array,
        window: Window,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Enqueue a convolution's input gradient; see `Engine.convolve_backward_data`."""
        check_backward_data(grad_output, weights, out, window, epilogue)
        arrays = (self._ref(grad_output), self._ref(weights), self._ref(out))
        shape = _convolution_shape(out, weights, window)
        kernels = self._convolution.select(shape.filters, shape.channels)
        kernels.backward_data(shape, *arrays, epilogue.map(self._ref))

    def convolve_backward_filter(
        self,
        x: Array,
        grad_output: Array,
        out: Array,
        window: Window,
        *,
        grad_bias: Array | None = None,
    ) -> None:
        """Enqueue a convolution's weight gradient; see `Engine.convolve_backward_filter`."""
        check_backward_filter(x, grad_output, out, window, grad_bias)
        arrays = (self._ref(x), self._ref(grad_output), self._ref(out))
        sums = None if grad_bias is None else self._ref(grad_bias)
        shape = _convolution_shape(x, out, window)
        kernels = self._convolution.select(shape.channels, shape.filters)
        kernels.backward_filter(shape, *arrays, sums)

    def run(
        self,
        operation: Operation,
        arrays: Sequence[Array | None],
        scalars: Sequence[float] = (),
        *,
        items: int,
        grain: int = 1,
        work: float | None = None,
    ) -> None:
        """Enqueue an operation's kernel; see `Engine.run`."""
        refs = [(None, 0) if array is None else self._ref(array) for array in arrays]
        self._operations.run(operation, refs, scalars, items, grain, work)

    def optimizer(self, spec: OptimizerSpec) -> DeviceOptimizer:
        """Compile an optimizer that updates this engine's arrays."""
        program = OptimizerProgram(self.device, spec)
        states = state_count(spec.name)

        def apply(
            weights: Array,
            out: Array,
            gradient: Array,
            state: Sequence[Array],
            *,
            scale: float,
            rate: float,
            step: int,
            momentum: float | None = None,
        ) -> None:
            self.device.check_not_recording()
            size = check_optimizer(spec.name, states, weights, out, gradient, state)
            program.enqueue(
                self._ref(weights),
                self._ref(out),
                self._ref(gradient),
                [self._ref(array) for array in state],
                size,
                coefficients(spec, scale, rate, step, momentum),
            )

        return apply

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


def _convolution_shape(x: Array, weights: Array, window: Window) -> ConvolutionShape:
    batch, channels, h, w = x.shape
    return ConvolutionShape(batch, channels, (h, w), weights.shape[0], window)
