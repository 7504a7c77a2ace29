"""Apply optimizers to the server's shards, whose arrays lie in host memory."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from paramserver_kernels.engine.interface import OptimizerBackend
from paramserver_kernels.engine.magnitude import BOUND_BITS, INFINITY_BITS, is_bounded, is_finite
from paramserver_kernels.engine.optimizer import (
    OPTIMIZERS,
    OptimizerName,
    OptimizerSpec,
    Update,
    state_count,
)
from paramserver_kernels.errors import HostOutOfMemory, KernelError, NotFinite
from paramserver_kernels.reference.optimizer import ReferenceOptimizer

if TYPE_CHECKING:
    from paramserver_kernels.opencl.optimizer import OptimizerKernel

__all__ = [
    "OPTIMIZERS",
    "OptimizerName",
    "OptimizerRunner",
    "OptimizerSpec",
    "Update",
    "state_count",
]

_FLOAT32 = np.dtype(np.float32)

REFERENCE_BELOW = (98304, 40960, 20480)
"""Elements below which numpy is faster than a launch and a wait, for optimizers with 0, 1 and 2 state
arrays (`scripts/bench optimizers` prints both sides). Each update in a call is a launch: it adds as many."""

MODERATE = 1000.0
"""The largest scale, rate, weight decay and L1 called moderate; see `OptimizerRunner.apply`."""
MODERATE_EPSILON = 1e-10
MODERATE_BETA1 = 1 - 1e-6
FEW = 16
"""Updates of small ranges of which one is measured, and the first after the state was zero."""


class OptimizerRunner:
    """Apply one optimizer to host arrays: one fused pass for each update, one wait for each call.

    On a CPU device the kernel works in the host's memory. Small calls run the numpy reference, if and
    only if a self-test found it bit-equal to the kernel on this device, so the size of a call changes
    no bit. On a GPU and with the numpy engine the reference computes every update: the weights lie on
    the host, and a copy over the bus costs more than the optimizer. Like its engine, a runner belongs
    to one thread at a time.
    """

    def __init__(self, engine: OptimizerBackend, spec: OptimizerSpec) -> None:
        """Prepare an optimizer on an engine, or on the host that `open_optimizer_device` returned."""
        self.spec = spec
        self._engine = engine
        self._reference = ReferenceOptimizer(spec)
        self._states = state_count(spec.name)
        self._decays = spec.weight_decay != 0
        self._moderate = (
            max(spec.weight_decay, spec.l1) <= MODERATE
            and spec.epsilon >= MODERATE_EPSILON
            and spec.beta1 <= MODERATE_BETA1
            and max(spec.momentum, spec.beta2, spec.decay) <= 1
        )
        self._kernel: OptimizerKernel | None = None
        self.reference_matches_kernel = True
        """True if the reference is bit-equal to the kernel on this device, or no kernel is used."""
        if engine.info.type == "cpu":
            # Imported here, so that hosts without pyopencl can run the reference.
            from paramserver_kernels.opencl import engine as opencl
            from paramserver_kernels.opencl import optimizer as optimizer_kernel

            if not isinstance(engine, opencl.OpenCLEngine | optimizer_kernel.OptimizerDevice):
                raise KernelError(f"{engine!r} is not open on an OpenCL device")
            self._kernel = optimizer_kernel.OptimizerKernel(engine.device, spec)
            self.reference_matches_kernel = self._self_test(self._kernel)

    def uses_reference(self, total: int, count: int = 1) -> bool:
        """Return True if numpy, and no device, applies ``count`` updates of ``total`` elements."""
        return self._kernel is None or (
            total < REFERENCE_BELOW[self._states] * (1 + count) and self.reference_matches_kernel
        )

    def apply(self, updates: Sequence[Update]) -> bool:
        """Apply updates, all or none, and return when that is done; they must not overlap each other.

        Return True if the next updates of these weights and state may be called bounded, as far as it
        depends on them; that makes them faster.

        State is changed in place, so a copy must be kept for the case that a result is not finite. It
        would cost a fifth of the time, and is left out where that case cannot be: bounded numbers are
        below 2^36, so with moderate constants a gradient with its decay and L1 is below 2^47, its
        square below 2^94, and a step below gradient * rate / epsilon / (1 - beta1), which is 2^111.

        Raises:
            KernelError: arrays do not fit each other or the optimizer; none was touched.
            HostOutOfMemory: there is no memory for the copy; none was touched.
            NotFinite: a result is not finite. All state is as it was, and each ``out`` means nothing.
        """
        total, safe, due = 0, self._moderate, self._decays
        for update in updates:
            size = update.weights.size
            for array in (update.weights, update.out, update.gradient, *update.state):
                if (  # written out, since this is a part of what a small update costs
                    array.size != size
                    or array.dtype is not _FLOAT32
                    or not array.flags.c_contiguous
                ):
                    self._check(update)
            if len(update.state) != self._states or update.step < 1:
                self._check(update)
            total += size
            safe = (
                safe
                and update.bounded
                and update.rate <= MODERATE
                and -MODERATE <= update.scale <= MODERATE
            )
            due = due or update.step % FEW == 0 or update.step == 1
        kept = _copy_state(updates) if self._states and not safe else []
        kernel = None if self.uses_reference(total, len(updates)) else self._kernel
        if kernel is None:
            sound = True
            for update in updates:
                sound &= self._reference.apply(update)
            # Without weight decay a step does not grow with the weights, so that bounded numbers stay
            # finite over a few updates as well.
            known = safe and not (self._states and due)
            bounded = sound and (known or _holds(is_bounded, updates))
            finite = bounded or _holds(is_finite, updates)
        else:
            largest = kernel.apply(updates, self._engine.wait)
            bounded, finite = largest < BOUND_BITS, largest < INFINITY_BITS
        if not finite:
            states = [array for update in updates for array in update.state]
            for array, before in zip(states, kept, strict=True):
                np.copyto(array, before)
            raise NotFinite(f"an update by {self.spec.name} would write NaN or infinity")
        return bounded

    def _check(self, update: Update) -> None:
        """Raise KernelError if an update's arrays do not fit each other or the optimizer."""
        size, state = update.weights.size, update.state
        if len(state) != self._states:
            raise KernelError(
                f"optimizer {self.spec.name} keeps {self._states} state arrays, got {len(state)}"
            )
        for array in (update.weights, update.out, update.gradient, *state):
            if array.size != size or array.dtype != _FLOAT32 or not array.flags.c_contiguous:
                raise KernelError(
                    f"optimizer {self.spec.name} takes contiguous float32 arrays of one size "
                    f"({size}), got {array.dtype}{list(array.shape)}"
                )
        if update.step < 1:
            raise KernelError(f"updates are numbered from 1, got {update.step}")

    def _self_test(self, kernel: "OptimizerKernel") -> bool:
        """Return True if three updates are equal bit for bit, over all magnitudes and an odd tail."""
        source_of_bits = np.random.default_rng(7)
        size = 4096 + 13

        def numbers() -> np.ndarray:
            spread = 10.0 ** source_of_bits.uniform(-42, 8, size)
            plain = source_of_bits.standard_normal(size)
            return np.where(np.arange(size) % 4 == 0, plain * spread, plain).astype(np.float32)

        count = state_count(self.spec.name)
        weights, equal = numbers(), True
        ours = (weights.copy(), *(np.zeros(size, np.float32) for _ in range(count)))
        theirs = (weights.copy(), *(np.zeros(size, np.float32) for _ in range(count)))
        for step in (1, 2, 3):
            gradient = numbers()
            updates = [
                Update(arrays[0], arrays[0], arrays[1:], gradient, 1 / 96, 0.01, step)
                for arrays in (ours, theirs)
            ]
            kernel.apply(updates[:1], self._engine.wait)
            self._reference.apply(updates[1])
            for a, b in zip(ours, theirs, strict=True):
                # A NaN may carry any payload.
                same = (a.view(np.uint32) == b.view(np.uint32)) | (np.isnan(a) & np.isnan(b))
                equal = equal and bool(same.all())
        return equal


def _copy_state(updates: Sequence[Update]) -> list[np.ndarray]:
    try:
        return [array.copy() for update in updates for array in update.state]
    except MemoryError as error:
        raise HostOutOfMemory("no memory to keep a copy of an optimizer's state") from error


def _holds(test: Callable[[np.ndarray], bool], updates: Sequence[Update]) -> bool:
    """Return True if a test holds for all that updates have written."""
    for update in updates:
        for array in (update.out, *update.state):
            if not test(array.reshape(-1)):
                return False
    return True
