"""Kernel launches, either enqueued immediately or recorded for replay.

A training step launches the same kernels on the same buffers for every minibatch, and the Python code
that validates and sets a kernel's arguments often takes longer than the kernel itself. So the step's
code runs once inside `recording`, which stores each launch with its arguments and runs no kernel. Every
minibatch then replays the stored launches, like a CUDA graph.

A replay must compute what running the recorded code again would compute. A recording fixes each
launch's buffers, offsets, grid and scalars, but not the contents of the buffers. Therefore, whatever
changes between replays must be in a buffer or stay outside the recording. Otherwise every replay would
silently reuse the first minibatch's value.

For example, a step with dropout is recorded for minibatches of 64 examples:

- The examples and the random state are in buffers, which the caller fills before each replay. If the
  position in the epoch were a scalar argument, the minibatch at position 64 would get the dropout masks
  of the minibatch at position 0.
- The optimizer's learning rate is a scalar that a schedule may change from 0.1 to 0.05. Optimizer steps
  therefore raise KernelError inside a recording, and so do copies and waits.
- The number of examples is part of the grids and scalars, so a last minibatch of 40 examples needs its
  own recording. `nodes.builtin.learning.learner` keeps one recording for each such case.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import pyopencl as cl
from pyopencl import enqueue_nd_range_kernel as enqueue

from paramserver_kernels.device.device import DeviceContext, KernelLaunch
from paramserver_kernels.device.error_translation import translate_error
from paramserver_kernels.device.native_launch import NativeLaunches
from paramserver_kernels.errors import KernelError

VIEW = (None, np.uint64)
"""The types of the two arguments that a kernel's `VIEW` parameter takes: a buffer and an offset."""
ITEMS = (np.uint64, np.int32)
"""The types of the last two arguments of many kernels, `items` and `per_thread`."""


class Kernel:
    """A compiled kernel with fixed argument types. This class is not thread-safe.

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
        group: tuple[int, ...],
        *args: Any,
        work: float = math.inf,
        kernels: int = 1,
    ) -> None:
        """Enqueue the kernel without blocking, or record the launch during a `recording`.

        Setting the arguments often takes longer than the kernel itself. A recorded launch sets them
        only once, however often it is replayed.

        Args:
            grid: Global work size.
            group: Work-group size, which must divide the global size.
            *args: pyopencl buffers (None if unused) and scalars.
            work: The estimated run time on one core, in nanoseconds. `DeviceContext.should_run_inline`
                uses it to choose the queue.
            kernels: The weight of this launch, as a number of launches, in the choice between the
                inline and the regular queue.
        """
        device = self._device
        if device.recorded is None:
            with device.translate_errors("run a kernel"):
                queue = device.queue_for(device.should_run_inline(work, kernels))
                if id(queue) not in self._warm_queues:
                    self._warm_queues.add(id(queue))
                    self._kernel.set_args(*args)
                    first = KernelLaunch(self._kernel, grid, group, args, work)
                    device.last_event = NativeLaunches(queue, [first]).enqueue()
                    return
                device.last_event = self._kernel(queue, grid, group, *args)
            return
        kernel = self._create()
        with device.translate_errors("run a kernel"):
            kernel.set_args(*args)
        # An OpenCL kernel object holds one set of arguments, so each recorded launch has its own
        # object. That object does not keep its buffers alive, so the launch stores `args` too.
        device.recorded.append(KernelLaunch(kernel, grid, group, args, work))


def build_kernels(device: DeviceContext, text: str, **types: Sequence[Any]) -> dict[str, Kernel]:
    """Compile the source `text`, and return the kernels whose argument types are given, by name."""
    program = device.build(text)
    return {name: Kernel(device, program, name, types[name]) for name in types}


class RecordedLaunches:
    """A recorded sequence of kernel launches. Calling the object replays them."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self.launches: list[KernelLaunch] = []
        self._inline: bool | None = None
        self._native: NativeLaunches | None = None

    def __call__(self) -> None:
        """Enqueue all recorded launches without blocking."""
        device = self._device
        launches = self.launches
        if self._inline is None:
            work = sum(launch.work for launch in launches)
            self._inline = device.should_run_inline(work, len(launches))
        try:
            queue = device.queue_for(self._inline)
            if queue is device.inline and launches:
                if self._native is None:
                    self._native = NativeLaunches(queue, launches)
                device.last_event = self._native.enqueue()
                return
            gate = device.gate(queue) if len(launches) > 1 else None
            wait_for = None if gate is None else [gate]
            try:
                for kernel, grid, group, _, _ in launches:
                    device.last_event = enqueue(queue, kernel, grid, group, None, wait_for)
                    wait_for = None
            finally:
                if gate is not None:
                    gate.set_status(cl.command_execution_status.COMPLETE)
            if device.info.type != "cpu":
                queue.flush()  # or the driver may hold the kernels back while the host does other work
        except cl.Error as error:
            raise translate_error(device.info, "run a kernel", error) from error


@contextmanager
def recording(device: DeviceContext) -> Iterator[RecordedLaunches]:
    """Record the kernel launches of the `with` block instead of enqueuing them.

    The module docstring explains what a recording captures, and what it must not contain.
    """
    if device.recorded is not None:
        raise KernelError("a recording is already active")
    replay = RecordedLaunches(device)
    device.recorded = replay.launches
    try:
        yield replay
    finally:
        device.recorded = None
