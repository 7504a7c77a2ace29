"""The fused kernel of an optimizer, over a device's arrays or over the host's memory."""

from collections.abc import Callable, Sequence

import numpy as np
from pyopencl import cltypes

from paramserver_kernels.device.device import DeviceContext, Located, define, source
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.optimizer import (
    OPTIMIZERS,
    Coefficients,
    KnownCoefficients,
    OptimizerSpec,
    Update,
    state_count,
)

SHARE = 16384
"""Elements of one work-item on CPUs."""

LARGE = 1 << 30
MOVING = 0.025
"""Nanoseconds of a core to move a byte."""
ALONE = 3
"""The wait after an update costs as much as so many kernels in a sequence."""

_NOWHERE: Located = (None, 0)


class OptimizerDevice:
    """A device opened for optimizers only; like an engine, it belongs to one thread at a time."""

    def __init__(self, info: DeviceInfo) -> None:
        self.info = info
        self.device = DeviceContext(info)

    def __repr__(self) -> str:
        return f"<OptimizerDevice {self.info}>"

    def wait(self) -> None:
        """Finish everything enqueued."""
        self.device.finish()

    def close(self) -> None:
        """Finish, and release the queue and the context."""
        self.device.close()


class OptimizerProgram:
    """The kernel of one optimizer on one device."""

    def __init__(self, device: DeviceContext, spec: OptimizerSpec) -> None:
        self._device = device
        self._cpu = device.info.type == "cpu"
        self._states = state_count(spec.name)
        codes = {f"OPTIMIZER_{name.upper()}": code for code, name in enumerate(OPTIMIZERS)}
        values = {**codes, "OPTIMIZER": OPTIMIZERS.index(spec.name), "STATES": self._states}
        values["L1"] = int(spec.l1 != 0)
        text = define(values) + source("common.cl", "optimizers.cl")
        types = (*(None,) * 6, cltypes.ulong8, cltypes.float16)
        self._bytes = 4 * (3 + 2 * self._states)
        self._constants: Coefficients | None = None
        self._floats = np.zeros(16, np.float32)
        with device.building([text]):
            self._kernel = Kernel(device, device.build(text, {}), "apply_optimizer", types)
            self._warm()

    def _warm(self) -> None:
        """Run once: many devices compile at the first launch."""
        weights, gradient, one, two = (self._device.buffer(4) for _ in range(4))
        constants = Coefficients(*(np.float32(1),) * len(Coefficients._fields))
        state = [(one, 0), (two, 0)][: self._states]
        for size in (1, LARGE):  # on each of the device's queues
            self.enqueue(
                (weights, 0),
                (weights, 0),
                (gradient, 0),
                state,
                min(size, 1),
                constants,
                weight=size,
            )
            self._device.finish()

    def enqueue(
        self,
        weights: Located,
        out: Located,
        gradient: Located,
        state: Sequence[Located],
        size: int,
        constants: Coefficients,
        *,
        largest: Located = _NOWHERE,
        weight: int | None = None,
    ) -> None:
        """Enqueue one update of `size` elements; `out` may be `weights`.

        On a CPU, ``largest`` gets one uint32 for each `SHARE` elements: the bits of the largest
        magnitude written there. ``weight`` replaces `size` in the decision which queue computes it.
        """
        if size == 0:
            return
        share = SHARE if self._cpu else 1
        arrays = (weights, out, gradient, *state, *(_NOWHERE,) * (2 - self._states), largest)
        numbers = np.array((*(offset for _, offset in arrays), size, share), np.uint64)
        # A launch costs more with each argument, so all numbers go in two vectors.
        if constants is not self._constants:
            self._constants = constants
            self._floats = np.zeros(16, np.float32)
            self._floats[: len(constants)] = constants
        self._kernel(
            (-(-size // share),),
            (1,) if self._cpu else None,
            *(buffer for buffer, _ in arrays),
            numbers,
            self._floats,
            work=MOVING * self._bytes * (size if weight is None else weight),
            kernels=ALONE,
        )


class OptimizerKernel:
    """The fused kernel of one optimizer over buffers that use the host's memory."""

    def __init__(self, device: DeviceContext, spec: OptimizerSpec) -> None:
        self._device = device
        self._coefficients = KnownCoefficients(spec)
        self._program = OptimizerProgram(device, spec)
        self._buffers: list[object] = []
        self._largest = np.zeros(0, np.uint32)
        self._largest_buffer: object = None

    def apply(self, updates: Sequence[Update], wait: Callable[[], None]) -> int:
        """Apply updates, and ``wait`` once for the device to finish all.

        Return the bits of the largest magnitude that they wrote.
        """
        device, mapped = self._device, None
        shares = [-(-update.weights.size // SHARE) for update in updates]
        total = sum(shares)
        if total > self._largest.size:
            self._largest = np.zeros(2 * total, np.uint32)
            self._largest_buffer = device.host_buffer(self._largest, kept=True)
        try:
            start = 0
            for update, count in zip(updates, shares, strict=True):
                self._enqueue(update, start)
                start += count
            if total:
                mapped = device.map_for_host(self._largest_buffer, total)
        finally:
            try:
                wait()  # for the updates enqueued before one that failed
            finally:
                self._buffers.clear()
        found: int = max(self._largest[:total].tolist(), default=0)
        device.unmap(mapped)
        return found

    def _enqueue(self, update: Update, start: int) -> None:
        """Enqueue one update; its magnitudes go to ``start`` and on."""
        size = update.weights.size
        if size == 0:
            return
        device = self._device
        in_place = update.out is update.weights or _same(update.out, update.weights)
        weights = device.host_buffer(update.weights, writable=in_place, kept=True)
        out = weights if in_place else device.host_buffer(update.out, kept=True)
        gradient = device.host_buffer(update.gradient, writable=False, kept=True)
        state = [device.host_buffer(array, kept=True) for array in update.state]
        self._program.enqueue(
            (weights, 0),
            (out, 0),
            (gradient, 0),
            [(buffer, 0) for buffer in state],
            size,
            self._coefficients(update.scale, update.rate, update.step, update.momentum),
            largest=(self._largest_buffer, start),
        )
        for buffer in (out, *state):
            device.map_for_host(buffer, size)
        self._buffers += [weights, out, gradient, *state]


def _same(a: np.ndarray, b: np.ndarray) -> bool:
    return bool(a.__array_interface__["data"][0] == b.__array_interface__["data"][0])
