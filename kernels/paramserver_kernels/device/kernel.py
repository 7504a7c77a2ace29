"""Kernels of an open device, and recorded launches that are replayed."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pyopencl as cl
from pyopencl import enqueue_nd_range_kernel as enqueue

from paramserver_kernels.device.device import DeviceContext, Launch
from paramserver_kernels.errors import KernelError


class Kernel:
    """One kernel with fixed argument types; like its device, it belongs to one thread at a time.

    Buffers are passed as pyopencl's objects (None for one that the kernel does not touch), scalars as
    Python numbers.
    """

    def __init__(
        self, device: DeviceContext, program: Any, name: str, types: Sequence[Any]
    ) -> None:
        self._device = device
        self._program = program
        self._name = name
        self._types = list(types)
        self._kernel = self._new()

    def _new(self) -> Any:
        with self._device.translating(f"prepare its kernel {self._name}"):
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
        """Enqueue the kernel over `grid` work-items in groups of `group`; wait for nothing.

        ``work`` is about the nanoseconds that one core needs for it, and it counts as so many
        ``kernels``; see `DeviceContext.is_small`. In `recording` the launch is recorded
        instead, with its arguments set once, because to set them takes longer than many kernels run.
        """
        device = self._device
        if device.recorded is None:
            with device.translating("run a kernel"):
                device.last = self._kernel(
                    device.queue_for(device.is_small(work, kernels)), grid, group, *args
                )
            return
        kernel = self._new()
        with device.translating("run a kernel"):
            kernel.set_args(*args)
        # OpenCL does not keep a kernel's buffers alive; the launch does.
        device.recorded.append(Launch(kernel, grid, group, args, work))


class RecordedLaunches:
    """Recorded launches in their order; each call enqueues all of them."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self.launches: list[Launch] = []
        self._small: bool | None = None

    def __repr__(self) -> str:
        return f"<RecordedLaunches of {len(self.launches)} kernels>"

    def __call__(self) -> None:
        """Enqueue all of them; wait for nothing."""
        device, launches = self._device, self.launches
        if self._small is None:
            work = sum(launch.work for launch in launches)
            self._small = device.is_small(work, len(launches))
        try:
            queue = device.queue_for(self._small)
            gate = device.gate(queue) if len(launches) > 1 else None
            if gate is None:
                for kernel, grid, group, *_ in launches:
                    device.last = enqueue(queue, kernel, grid, group)
                return
            held = [gate]
            try:
                for kernel, grid, group, *_ in launches:
                    device.last = enqueue(queue, kernel, grid, group, wait_for=held)
                    held = []
            finally:
                gate.set_status(cl.command_execution_status.COMPLETE)
        except cl.Error as error:
            raise device.failure("run a kernel", error) from error


@contextmanager
def recording(device: DeviceContext) -> Iterator[RecordedLaunches]:
    """Record the kernel launches of the block instead of enqueuing them; see `Engine.recording`."""
    if device.recorded is not None:
        raise KernelError("another recording is open: close it first")
    replay = RecordedLaunches(device)
    device.recorded = replay.launches
    try:
        yield replay
    finally:
        device.recorded = None
