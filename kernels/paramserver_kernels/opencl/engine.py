"""The OpenCL engine: arrays as (buffer, offset), operations enqueued in one in-order queue."""

import math
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from paramserver_kernels.device.device import DeviceContext, Located
from paramserver_kernels.device.kernel import RecordedLaunches, recording
from paramserver_kernels.device.memory import host_bytes
from paramserver_kernels.engine.checks import (
    check_convolve,
    check_convolve_input,
    check_convolve_weights,
    check_matmul,
    check_mirror,
    check_optimizer,
    check_pair,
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
from paramserver_kernels.opencl.convolution import Convolution
from paramserver_kernels.opencl.convolution_layout import ConvolutionShape
from paramserver_kernels.opencl.gemm import Gemm
from paramserver_kernels.opencl.host_memory import SharedArray, SharedMirror
from paramserver_kernels.opencl.operations import Operations
from paramserver_kernels.opencl.optimizer import OptimizerProgram
from paramserver_kernels.opencl.tuning import TuningResult, prepare, tune


class DeviceArray:
    """A contiguous array in a device's memory: a buffer, and an offset into it in elements.

    Views share the buffer. Sub-buffers would need the device's alignment; an offset does not.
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
    """Operations on one OpenCL device; see `Engine` for what each does.

    Everything is enqueued in order; only `wait` waits. The engine belongs to one thread at a time:
    kernel objects keep their arguments, so two threads would mix them.
    """

    def __init__(
        self,
        info: DeviceInfo,
        memory: float | None = None,
        *,
        autotune: bool = False,
        on_progress: ProgressCallback = lambda _: None,
    ) -> None:
        """Open a device, with `memory` as the limit of its arrays: see `DeviceContext`."""
        self.info = info
        self.waits = 0
        self.device = DeviceContext(info, memory, on_progress)
        self._operations = Operations(self.device)
        self._gemm = Gemm(self.device)
        prepare(self.device, self._gemm, first_use=autotune)
        self._convolution: Convolution | None = None
        self.zero_copy = info.type == "cpu"

    def _at(self, array: Array) -> Located:
        if not isinstance(array, DeviceArray) or array.owner is not self:
            raise KernelError(f"{array!r} does not belong to this engine on {self.info.name}")
        return array.buffer, array.offset

    def empty(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> Array:
        """Return an uninitialized array in the device's memory."""
        of = np.dtype(dtype)
        buffer = self.device.buffer(math.prod(shape) * of.itemsize)
        return DeviceArray(self, buffer, 0, tuple(shape), of)

    def map_host(self, host: np.ndarray, *, writable: bool = True) -> MappedArray:
        """Return a mirror of a host array; see `Engine.map_host`."""
        check_mirror(host, writable=writable)
        if not self.zero_copy:
            raise KernelError(f"{self.info.name} does not compute in the host's memory")
        buffer = self.device.host_buffer(host, writable=writable)
        array = DeviceArray(self, buffer, 0, host.shape, host.dtype)
        return SharedMirror(self.device, buffer, array, writable=writable)

    def staging(self, shape: tuple[int, ...], dtype: type[np.generic] = np.float32) -> SharedArray:
        """Return an uninitialized array that host and device exchange; see `Engine.staging`."""
        of, device = np.dtype(dtype), self.device
        nbytes = math.prod(shape) * of.itemsize
        if one := self.zero_copy and self.info.platform == POCL:
            buffer, raw = device.shared_buffer(nbytes)
        else:
            buffer, raw = device.buffer(nbytes), host_bytes(self.info, nbytes)
        host = raw[:nbytes].view(of).reshape(shape)
        array = DeviceArray(self, buffer, 0, tuple(shape), of)
        return SharedArray(device, buffer, array, host, one=one)

    def upload(self, target: Array, host: np.ndarray) -> None:
        """Enqueue a copy to the device; `host` must stay unchanged until the next `wait`."""
        check_pair(target, host)
        buffer, offset = self._at(target)
        if host.size:
            self.device.copy_in(buffer, offset * host.itemsize, host)

    def download(self, source: Array, host: np.ndarray) -> None:
        """Enqueue a copy to `host`, which is valid after the next `wait`."""
        check_pair(source, host)
        buffer, offset = self._at(source)
        if host.size:
            self.device.copy_out(buffer, offset * host.itemsize, host)

    def wait(self) -> None:
        """Finish everything enqueued, counted in `waits`."""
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
        """Enqueue a product with its epilogue.

        A row's result depends on neither the number of rows nor the tiling.
        """
        m, n, k = check_matmul(a, b, out, epilogue, layout, column_sums)
        arrays = (self._at(a), self._at(b), self._at(out))
        sums = None if column_sums is None else self._at(column_sums)
        self._gemm(*arrays, epilogue.map(self._at), layout=layout, m=m, n=n, k=k, column_sums=sums)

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
        arrays = (self._at(x), self._at(weights), self._at(out))
        shape = _convolution_shape(x, weights, window)
        self._convolutions().forward(shape, *arrays, epilogue.map(self._at))

    def convolve_backward_data(
        self,
        delta: Array,
        weights: Array,
        out: Array,
        window: Window,
        epilogue: Epilogue[Array] = NO_EPILOGUE,
    ) -> None:
        """Enqueue a convolution's gradient by its input; see `Engine.convolve_backward_data`."""
        check_convolve_input(delta, weights, out, window, epilogue)
        arrays = (self._at(delta), self._at(weights), self._at(out))
        shape = _convolution_shape(out, weights, window)
        self._convolutions().input_gradient(shape, *arrays, epilogue.map(self._at))

    def convolve_backward_filter(
        self,
        x: Array,
        delta: Array,
        out: Array,
        window: Window,
        *,
        grad_bias: Array | None = None,
    ) -> None:
        """Enqueue a convolution's gradient by its weights; see `Engine.convolve_backward_filter`."""
        check_convolve_weights(x, delta, out, window, grad_bias)
        arrays = (self._at(x), self._at(delta), self._at(out))
        sums = None if grad_bias is None else self._at(grad_bias)
        shape = _convolution_shape(x, out, window)
        self._convolutions().weights_gradient(shape, *arrays, sums)

    def _convolutions(self) -> Convolution:
        """Return the kernels of convolutions, built at the first use."""
        if self._convolution is None:
            self._convolution = Convolution(self.device)
        return self._convolution

    def run(
        self,
        operation: Operation,
        arrays: Sequence[Array | None],
        numbers: Sequence[float] = (),
        *,
        items: int,
        grain: int = 1,
    ) -> None:
        """Enqueue an operation over its items; see `Engine.run`."""
        at = [(None, 0) if array is None else self._at(array) for array in arrays]
        self._operations.run(operation, at, numbers, items, grain)

    def optimizer(self, spec: OptimizerSpec) -> DeviceOptimizer:
        """Return an optimizer over arrays of this engine, its kernel built and warm."""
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
            self.device.only_now()
            size = check_optimizer(spec.name, states, weights, out, gradient, state)
            program.enqueue(
                self._at(weights),
                self._at(out),
                self._at(gradient),
                [self._at(array) for array in state],
                size,
                coefficients(spec, scale, rate, step, momentum),
            )

        return apply

    def tune(self) -> Iterator[TuningResult]:
        """Yield the findings of a long search for each class of products, then keep them on disk.

        It takes at most `paramserver_kernels.opencl.tuning.LONG` seconds.

        Raises:
            OSError, DeviceError: the findings cannot be kept.
        """
        return tune(self.device, self._gemm)

    def close(self) -> None:
        """Finish, and release the queue and the context."""
        self.device.close()


def _convolution_shape(x: Array, weights: Array, window: Window) -> ConvolutionShape:
    batch, channels, h, w = x.shape
    return ConvolutionShape(batch, channels, (h, w), weights.shape[0], window)
