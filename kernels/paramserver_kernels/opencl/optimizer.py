"""The fused optimizer kernel, for device arrays and for host memory."""

import ctypes
import struct
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

import numpy as np
from pyopencl import cltypes

from paramserver_kernels.device.device import BufferRef, DeviceContext, define, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.engine.operation import ITEM_PER_THREAD, WorkGroup
from paramserver_kernels.engine.optimizer import (
    OPTIMIZERS,
    CoefficientCache,
    Coefficients,
    OptimizerSpec,
    Update,
    state_count,
)

ELEMENTS_PER_WORK_ITEM = 16384
"""Elements per work-item on CPUs."""

NS_PER_BYTE = 0.025
"""Approximate nanoseconds for one core to read or write a byte."""
WAIT_COST_IN_LAUNCHES = 3
"""The overhead of launching an update and waiting for it, as a number of kernel launches.

The unit is a launch that the host does not wait for.
"""

MAX_KEPT_BUFFERS = 2048
"""The number of zero-copy buffers that an `OptimizerKernel` keeps, for about 128 slices with Adam."""
MAX_KEPT_LAUNCHES = 256
"""The number of launches, with their buffer arguments set, that an `OptimizerKernel` caches."""

BoundLaunch = Callable[[Coefficients], None]
"""Enqueues an update of fixed buffers with the coefficients of one step."""

_NULL: BufferRef = (None, 0)
_FLOAT16 = struct.Struct(f"{len(Coefficients._fields)}f{4 * (16 - len(Coefficients._fields))}x")
"""The layout of `Coefficients` in the kernel's argument, which is a vector of 16 floats."""


class OptimizerDevice:
    """An `OptimizerBackend` that opens a device without compiling the GEMM kernels.

    This class is not thread-safe.
    """

    def __init__(self, info: DeviceInfo) -> None:
        self.info = info
        self.device = DeviceContext(info)

    def wait(self) -> None:
        """Block until all enqueued operations have finished."""
        self.device.finish()

    def close(self) -> None:
        """Wait for enqueued operations, then release the queues and the context."""
        self.device.close()


class OptimizerProgram:
    """The compiled kernel of one optimizer on one device."""

    def __init__(self, device: DeviceContext, spec: OptimizerSpec) -> None:
        self._device = device
        cpu = device.info.type == "cpu"
        self._group = WorkGroup(1, ELEMENTS_PER_WORK_ITEM) if cpu else ITEM_PER_THREAD
        self._states = state_count(spec.name)
        codes = {f"OPTIMIZER_{name.upper()}": code for code, name in enumerate(OPTIMIZERS)}
        values = {**codes, "OPTIMIZER": OPTIMIZERS.index(spec.name), "STATES": self._states}
        values["L1"] = int(spec.l1 != 0)
        text = define(values) + source("common.cl", "optimizers.cl")
        types = (*(None,) * 10, cltypes.ulong8, cltypes.float16)
        self._bytes = 4 * (3 + 2 * self._states)
        with device.build_lock([text]):
            self._kernel = Kernel(device, device.build(text), "apply_optimizer", types)
            self._warm_up()

    def _warm_up(self) -> None:
        """Run the kernel once, since many drivers compile on the first launch."""
        weights, gradient, *state = ((self._device.buffer(4), 0) for _ in range(2 + self._states))
        constants = Coefficients(*(np.float32(1),) * len(Coefficients._fields))
        self._device.warm_up(partial(self.bind(weights, weights, gradient, state, 1), constants))

    def bind(
        self,
        weights: BufferRef,
        out: BufferRef,
        gradient: BufferRef,
        state: Sequence[BufferRef],
        size: int,
        *,
        max_magnitudes: BufferRef = _NULL,
        addend: object = None,
        old_state: Sequence[object] = (),
        gate: object = None,
    ) -> BoundLaunch:
        """Return a function that enqueues an update of `size` elements. `out` may alias `weights`.

        On a CPU, `max_magnitudes` receives one uint32 per work-item: the bit pattern of the largest
        magnitude it wrote. `addend` is a whole buffer that is added to the gradient. If `old_state`
        is given, the state is read from these whole buffers. `DeviceOptimizer` describes `gate`.
        """
        if size == 0:
            return lambda _: None
        per_thread = self._group.items // self._group.size
        arrays = (weights, out, gradient, *state, *(_NULL,) * (2 - self._states), max_magnitudes)
        buffers, offsets = zip(*arrays, strict=True)
        # Each argument adds launch overhead, so the scalars are packed into two vectors.
        launch = partial(
            self._kernel,
            *self._group.launch_sizes(size),
            *buffers,
            addend,
            *(*old_state, None, None)[:2],
            gate,
            np.array((*offsets, size, per_thread), np.uint64),
            work=NS_PER_BYTE * self._bytes * size,
            kernels=WAIT_COST_IN_LAUNCHES,
        )
        return lambda constants: launch(_FLOAT16.pack(*constants))


class OptimizerKernel:
    """Runs the fused optimizer kernel directly on host arrays, through zero-copy buffers.

    Preparing a launch takes longer than updating a small model, and a shard's updates rotate through
    the same memory. On PoCL a buffer is only an address, so buffers and launches are kept for whichever
    arrays are at their addresses next. Other runtimes may keep a copy of a buffer's contents, so each
    update gets new buffers there.
    """

    def __init__(self, device: DeviceContext, spec: OptimizerSpec) -> None:
        self._device = device
        self._coefficients = CoefficientCache(spec)
        self._program = OptimizerProgram(device, spec)
        self._is_pocl = device.info.platform == POCL
        self._launches: dict[tuple[object, ...], BoundLaunch] = {}
        self._in_flight: list[BoundLaunch] = []  # they keep their buffers alive
        self._max_magnitudes = np.zeros(0, np.uint32)
        self._max_buffer: object = None
        self._buffer_at = lru_cache(MAX_KEPT_BUFFERS)(partial(_buffer_at, device))

    def apply(self, updates: Sequence[Update], wait: Callable[[], None]) -> int:
        """Enqueue all updates, and call `wait` once to wait for them.

        Returns:
            The float32 bit pattern of the largest magnitude that the updates wrote. It tells the caller
            whether the results are finite.
        """
        device = self._device
        mapped = None
        work_items = [-(-update.weights.size // ELEMENTS_PER_WORK_ITEM) for update in updates]
        total = sum(work_items)
        if total > self._max_magnitudes.size:
            self._max_magnitudes = np.zeros(2 * total, np.uint32)
            self._max_buffer = device.host_buffer(self._max_magnitudes, caller_owned=True)
            self._launches.clear()
        try:
            start = 0
            for update, count in zip(updates, work_items, strict=True):
                self._enqueue(update, start)
                start += count
            if total:
                mapped = device.map_for_host(self._max_buffer, total)
        finally:
            try:
                wait()  # also after a failure, since earlier updates may be in flight
            finally:
                self._in_flight.clear()
        max_bits: int = max(self._max_magnitudes[:total].tolist(), default=0)
        device.unmap(mapped)
        return max_bits

    def _enqueue(self, update: Update, start: int) -> None:
        """Enqueue one update.

        Each of its work-items reports the largest magnitude that it wrote in `_max_magnitudes`,
        beginning at index `start`.
        """
        size = update.weights.size
        if size == 0:
            return
        addend = None if update.addend is None else _address(update.addend)
        arrays = update.weights, update.out, update.gradient, *update.state, *update.old_state
        key = size, start, addend, *map(_address, arrays)
        launch = self._launches.get(key)
        to_map: Sequence[object] = ()
        if launch is None:
            launch, to_map = self._bind(update, start)
            if len(self._launches) >= MAX_KEPT_LAUNCHES:
                self._launches.clear()
            if self._is_pocl:  # which needs no mapping either
                self._launches[key] = launch
        self._in_flight.append(launch)
        launch(self._coefficients(update))
        for buffer in to_map:
            self._device.map_for_host(buffer, size)

    def _bind(self, update: Update, start: int) -> tuple[BoundLaunch, list[object]]:
        """Set an update's arrays as kernel arguments; return the launch and the buffers it writes."""
        in_place = update.out is update.weights or _address(update.out) == _address(update.weights)
        weights = self._buffer(update.weights, writable=in_place)
        out = weights if in_place else self._buffer(update.out, writable=True)
        state = [self._buffer(array, writable=True) for array in update.state]
        launch = self._program.bind(
            (weights, 0),
            (out, 0),
            (self._buffer(update.gradient, writable=False), 0),
            [(buffer, 0) for buffer in state],
            update.weights.size,
            max_magnitudes=(self._max_buffer, start),
            addend=None if update.addend is None else self._buffer(update.addend, writable=False),
            old_state=[self._buffer(array, writable=False) for array in update.old_state],
        )
        return launch, [out, *state]

    def _buffer(self, array: np.ndarray, *, writable: bool) -> object:
        """Return a zero-copy buffer for a contiguous array, which must stay alive until `wait`."""
        if self._is_pocl:
            return self._buffer_at(_address(array), array.nbytes, writable)
        return self._device.host_buffer(array, writable=writable, caller_owned=True)


def _buffer_at(device: DeviceContext, address: int, size: int, writable: bool) -> object:
    """Return a buffer for `size` bytes at `address`, without a reference to the array that is there.

    Such a reference would keep the array's memory from returning to its pool.
    """
    memory = np.asarray((ctypes.c_uint8 * size).from_address(address))
    return device.host_buffer(memory, writable=writable, caller_owned=True)


def _address(array: np.ndarray) -> int:
    """Return the address of a contiguous array that is not empty."""
    if array.flags.writeable:  # ctypes is several times as fast, but refuses read-only memory
        return ctypes.addressof(ctypes.c_char.from_buffer(array.data))
    return int(array.__array_interface__["data"][0])
