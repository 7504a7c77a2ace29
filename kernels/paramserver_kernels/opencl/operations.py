"""Launch the kernel of an `Operation`, compiling it on first use."""

import threading
from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from paramserver_kernels.device.device import BufferRef, DeviceContext, define, source
from paramserver_kernels.device.kernel import ITEMS, VIEW, Kernel
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.operation import Operation, WorkGroup

WORK_ITEMS_PER_UNIT = 4
"""The number of work-items per CPU compute unit, which is enough to balance the load.

An operation gets fewer work-items if its grain size requires that.
"""

GRAIN_NS = 2000.0
"""The approximate nanoseconds that one work-item needs for its minimum number of items (its grain)."""

WARM_UP_BYTES = 16
"""The size of each placeholder array that is passed to a kernel's warm-up launch.

The arrays cannot be empty, because a work-group may still compute one item (see cl/team.cl).
"""


@lru_cache(maxsize=1024)
def _divide(
    group: WorkGroup, cpu_units: int, items: int, grain: int
) -> tuple[tuple[tuple[int], tuple[int]], int]:
    """Return a launch's global and local sizes, and the items of each work-item.

    `group` is the operation's for a GPU, which has no `cpu_units`.
    """
    if not cpu_units:
        return group.launch_sizes(items), 1
    per_thread = max(grain, -(-items // (WORK_ITEMS_PER_UNIT * cpu_units)))
    # The work-group size is 1 on CPUs, because PoCL recompiles a kernel for every size.
    return WorkGroup(1, per_thread).launch_sizes(items), per_thread


class Operations:
    """Compiles, caches and launches the kernels of operations."""

    def __init__(self, device: DeviceContext) -> None:
        self._device = device
        self._cpu_units = device.info.compute_units if device.info.type == "cpu" else 0
        self._programs: dict[tuple[str, WorkGroup], object] = {}
        self._kernels: dict[str, Kernel] = {}

    def run(
        self,
        operation: Operation,
        arrays: Sequence[BufferRef | None],
        scalars: Sequence[float],
        items: int,
        grain: int,
        work: float | None,
    ) -> None:
        """Enqueue an operation's kernel. The arguments are as in `Engine.run`."""
        kernel = self._kernels.get(operation.name) or self._prepare(operation, len(arrays))
        sizes, per_thread = _divide(operation.group, self._cpu_units, items, grain)
        refs = [part for at in arrays for part in at or (None, 0)]
        work = GRAIN_NS * items / grain if work is None else work
        kernel(*sizes, *refs, *scalars, items, per_thread, work=work)

    def _prepare(self, operation: Operation, arrays: int) -> Kernel:
        """Compile a kernel and launch it with zero items, since many drivers compile lazily."""
        device = self._device
        group = WorkGroup(1, 1) if self._cpu_units else operation.group
        macros = define({"GROUP_SIZE": group.size, "GROUP_ITEMS": group.items})
        text = macros + source("common.cl", "team.cl", operation.source)
        with device.build_lock([text, operation.name]):
            program = self._programs.get((operation.source, group))
            if program is None:
                program = self._programs[operation.source, group] = device.build(text)
            types = (*VIEW * arrays, *operation.scalars, *ITEMS)
            kernel = Kernel(device, program, operation.name, types)
            dummies = [part for _ in range(arrays) for part in (device.buffer(WARM_UP_BYTES), 0)]
            scalars = [1 for _ in operation.scalars]
            sizes = group.launch_sizes(1)
            device.warm_up(lambda: kernel(*sizes, *dummies, *scalars, 0, 1, work=0.0))
        self._kernels[operation.name] = kernel
        return kernel


class HostOperations:
    """Runs operations on host arrays, which a CPU device accesses in place.

    Any thread may call it, and the calls take turns.
    """

    def __init__(self, info: DeviceInfo) -> None:
        self._device = DeviceContext(info)
        self._operations = Operations(self._device)
        self._lock = threading.Lock()

    def __call__(
        self,
        operation: Operation,
        inputs: Sequence[np.ndarray | None],
        outputs: Sequence[np.ndarray | None],
        scalars: Sequence[float],
        *,
        items: int,
        work: float,
    ) -> None:
        """Run an operation on arrays of 4-byte elements, and wait until the host has the outputs."""
        device = self._device
        read = device.host_buffers(inputs, writable=False)
        written = device.host_buffers(outputs, writable=True)
        with self._lock:
            try:
                self._operations.run(operation, read + written, scalars, items, 1, work)
                if not device.computes_in_place:
                    for buffer, array in zip(written, outputs, strict=True):
                        if buffer is not None and array is not None:
                            device.unmap(device.map_for_host(buffer[0], array.size, writable=False))
            finally:
                device.finish()
