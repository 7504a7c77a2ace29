"""Kernel launches, either enqueued immediately or recorded for replay."""

import ctypes
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pyopencl as cl
from pyopencl import enqueue_nd_range_kernel as enqueue

from paramserver_kernels.device.device import DeviceContext, Launch
from paramserver_kernels.errors import KernelError


class Kernel:
    """A compiled kernel with fixed argument types. Not thread-safe.

    Args:
        device: The device to launch on.
        program: The result of `DeviceContext.build`.
        name: The name of the kernel function.
        types: The NumPy type of each scalar argument, and None for each buffer.
    """

    def __init__(
        self, device: DeviceContext, program: Any, name: str, types: Sequence[Any]
    ) -> None:
        self._device = device
        self._program = program
        self._name = name
        self._types = list(types)
        self._kernel = self._create()
        self._warm_queues: set[int] = set()

    def _create(self) -> Any:
        with self._device.translate_errors(f"create kernel {self._name}"):
            kernel = cl.Kernel(self._program, self._name)
            kernel.set_scalar_arg_dtypes(self._types)
        return kernel

    def __call__(
        self,
        grid: tuple[int, ...],
        group: tuple[int, ...] | None,
        *args: Any,
        work: float = math.inf,
        kernels: int = 1,
    ) -> None:
        """Enqueue the kernel without blocking, or record the launch during a `recording`.

        A recorded launch sets its arguments only once, which often costs more than the kernel itself.

        Args:
            grid: Global work size.
            group: Work-group size; None lets the driver choose.
            *args: pyopencl buffers (None if unused) and scalars.
            work: Estimated single-core nanoseconds; see `DeviceContext.should_run_inline`.
            kernels: How many launches this one counts as in that decision.
        """
        device = self._device
        if device.recorded is None:
            with device.translate_errors("run a kernel"):
                queue = device.queue_for(device.should_run_inline(work, kernels))
                if id(queue) not in self._warm_queues:
                    self._warm_queues.add(id(queue))
                    self._kernel.set_args(*args)
                    if _enqueue_without_gil(queue, self._kernel, grid, group):
                        device.last_event = cl.enqueue_marker(queue)
                        return
                device.last_event = self._kernel(queue, grid, group, *args)
            return
        kernel = self._create()
        with device.translate_errors("run a kernel"):
            kernel.set_args(*args)
        # OpenCL does not keep a kernel's buffers alive; the launch does.
        device.recorded.append(Launch(kernel, grid, group, args, work))


def _enqueue_without_gil(
    queue: Any, kernel: Any, grid: tuple[int, ...], group: tuple[int, ...] | None
) -> bool:
    """Enqueue a kernel through ctypes; on failure return False, so pyopencl can raise the error.

    Some drivers compile a kernel inside its first enqueue, which can take many seconds. pyopencl holds
    the GIL during that call, which would stop the peer's heartbeats; ctypes releases it.
    """
    # Symbols are also looked up in the extension's dependencies, such as the ICD loader.
    function = getattr(ctypes.CDLL(cl._cl.__file__), "clEnqueueNDRangeKernel", None)
    sizes = ctypes.c_size_t * len(grid)
    handles = ctypes.c_void_p(queue.int_ptr), ctypes.c_void_p(kernel.int_ptr)
    shape = len(grid), None, sizes(*grid), group and sizes(*group)
    return function is not None and function(*handles, *shape, 0, None, None) == 0


class RecordedLaunches:
    """A recorded sequence of kernel launches; call it to replay them."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self.launches: list[Launch] = []
        self._inline: bool | None = None

    def __call__(self) -> None:
        """Enqueue all recorded launches without blocking."""
        device, launches = self._device, self.launches
        if self._inline is None:
            work = sum(launch.work for launch in launches)
            self._inline = device.should_run_inline(work, len(launches))
        try:
            queue = device.queue_for(self._inline)
            gate = device.gate(queue) if len(launches) > 1 else None
            if gate is None:
                for kernel, grid, group, *_ in launches:
                    device.last_event = enqueue(queue, kernel, grid, group)
                return
            wait_for = [gate]
            try:
                for kernel, grid, group, *_ in launches:
                    device.last_event = enqueue(queue, kernel, grid, group, wait_for=wait_for)
                    wait_for = []
            finally:
                gate.set_status(cl.command_execution_status.COMPLETE)
        except cl.Error as error:
            raise device.translate_error("run a kernel", error) from error


@contextmanager
def recording(device: DeviceContext) -> Iterator[RecordedLaunches]:
    """Record the kernel launches of the block instead of enqueuing them; see `Engine.recording`."""
    if device.recorded is not None:
        raise KernelError("a recording is already active")
    replay = RecordedLaunches(device)
    device.recorded = replay.launches
    try:
        yield replay
    finally:
        device.recorded = None
