"""Apply optimizer updates to a shard's arrays in host memory."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from paramserver_kernels.engine.interface import OptimizerBackend
from paramserver_kernels.engine.magnitude import BOUND_BITS, INFINITY_BITS, is_bounded, is_finite
from paramserver_kernels.engine.optimizer import (
    FLUSH_INTERVAL,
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
    "BOUND_CHECK_INTERVAL",
    "OPTIMIZERS",
    "OptimizerName",
    "OptimizerRunner",
    "OptimizerSpec",
    "Update",
    "state_count",
]

_FLOAT32 = np.dtype(np.float32)

REFERENCE_THRESHOLDS = (49152, 20480, 7168)
"""The sizes that decide between NumPy and the kernel, for optimizers with 0, 1 and 2 state arrays.

Each update in a call costs one kernel launch, and waiting for the device costs about one more. NumPy is
therefore used if a call with n updates has fewer than `threshold * (1 + n)` elements in total.
`scripts/bench optimizers` measures both paths.
"""

MAX_SAFE_FACTOR = 1000.0
"""The largest gradient scale, learning rate, weight decay or L1 penalty that counts as safe.

With safe hyperparameters, an update of bounded values cannot overflow (see `OptimizerRunner.apply`).
"""
MIN_SAFE_EPSILON = 1e-10
MAX_SAFE_BETA1 = 1 - 1e-6
BOUND_CHECK_INTERVAL = 16
"""The number of steps between two checks that NumPy's results are still below `magnitude.BOUND`.

The result of the first step is checked too.
"""


class OptimizerRunner:
    """Applies an optimizer to host arrays, with one fused pass per update and one wait per call.

    On a CPU device the kernel runs directly on host memory. Small calls use the NumPy reference
    instead, but only if a self-test found it bit-identical to the kernel on this device, so results
    never depend on the size of a call. GPUs and the NumPy engine always use the reference, because
    copying the weights to a GPU costs more than the update. This class is not thread-safe.

    Args:
        engine: An engine, or the backend returned by `open_optimizer_device`.
        spec: The optimizer and its hyperparameters.

    Attributes:
        reference_matches_kernel: True if the reference is bit-identical to the kernel on this
            device, or if no kernel is used.
    """

    def __init__(self, engine: OptimizerBackend, spec: OptimizerSpec) -> None:
        self.spec = spec
        self._engine = engine
        self._reference = ReferenceOptimizer(spec)
        self._states = state_count(spec.name)
        self._has_weight_decay = spec.weight_decay != 0
        self._safe_constants = _has_safe_constants(spec)
        self._kernel: OptimizerKernel | None = None
        self.reference_matches_kernel = True
        if engine.info.type == "cpu":
            # Imported here, so that hosts without pyopencl can run the reference.
            from paramserver_kernels.opencl import engine as opencl
            from paramserver_kernels.opencl import optimizer as optimizer_kernel

            if not isinstance(engine, opencl.OpenCLEngine | optimizer_kernel.OptimizerDevice):
                raise KernelError(f"{engine!r} is not an OpenCL backend")
            self._kernel = optimizer_kernel.OptimizerKernel(engine.device, spec)
            self.reference_matches_kernel = self._self_test(self._kernel)

    def uses_reference(self, total: int, count: int = 1) -> bool:
        """Return True if a batch of updates would be applied with NumPy instead of the OpenCL kernel.

        The batch consists of `count` updates that have `total` elements in all. NumPy is used if there
        is no kernel, or if the batch is small and NumPy gives the same results as the kernel.
        """
        if self._kernel is None:
            return True
        is_small = total < REFERENCE_THRESHOLDS[self._states] * (1 + count)
        return is_small and self.reference_matches_kernel

    def apply(self, updates: Sequence[Update]) -> bool:
        """Apply updates atomically (all or none) and block until they are done.

        The optimizer's state is updated in place, so it is backed up first in case a result is not
        finite. The backup takes a fifth of the time, and is skipped when overflow is impossible. That
        is the case if all inputs are bounded (below 2^36) and the hyperparameters are safe. The
        gradient, including the addend, weight decay and L1 penalty, is then below 2^48, and its square
        is below 2^96. A step is below gradient * rate / epsilon / (1 - beta1) = 2^112, which float32
        can represent.

        Args:
            updates: The updates; their arrays must not overlap those of another update.

        Returns:
            True if the new weights and state are bounded. If its gradient is bounded too, the next
            update may then set `Update.bounded`, which makes it faster.

        Raises:
            KernelError: An array does not fit the optimizer; nothing was modified.
            HostOutOfMemory: The state cannot be backed up; nothing was modified.
            NotFinite: A result is NaN or infinite. All state is restored; each `out` is undefined.
        """
        total = 0
        safe = self._safe_constants
        check_due = self._has_weight_decay
        for update in updates:
            self._check(update)
            total += update.weights.size
            safe = (
                safe
                and update.bounded
                and update.rate <= MAX_SAFE_FACTOR
                and -MAX_SAFE_FACTOR <= update.scale <= MAX_SAFE_FACTOR
            )
            if update.step == 1 or update.step % BOUND_CHECK_INTERVAL == 0:
                check_due = True
        backup = _copy_state(updates) if self._states and not safe else []
        kernel = None if self.uses_reference(total, len(updates)) else self._kernel
        if kernel is None:
            no_fp_errors = True
            for update in updates:
                no_fp_errors &= self._reference.apply(update)
            # Without weight decay the step size does not grow with the weights, so bounded values
            # stay finite between two checks.
            skip_check = safe and not (self._states and check_due)
            bounded = no_fp_errors and (skip_check or _all_outputs(is_bounded, updates))
            finite = bounded or _all_outputs(is_finite, updates)
        else:
            largest = kernel.apply(updates, self._engine.wait)
            bounded = largest < BOUND_BITS
            finite = largest < INFINITY_BITS
        if not finite:
            states = [array for update in updates for array in update.state]
            for array, before in zip(states, backup, strict=False):  # no backup if `safe`
                np.copyto(array, before)
            raise NotFinite(f"the {self.spec.name} update would write NaN or infinity")
        return bounded

    def _check(self, update: Update) -> None:
        """Raise KernelError if an update has invalid arrays or an invalid step number."""
        size = update.weights.size
        state = update.state
        if len(state) != self._states or len(update.old_state) not in (0, self._states):
            raise KernelError(
                f"optimizer {self.spec.name} needs {self._states} state arrays, got {len(state)}"
            )
        extras = update.old_state if update.addend is None else (update.addend, *update.old_state)
        for array in (update.weights, update.out, update.gradient, *extras, *state):
            if array.size != size or array.dtype != _FLOAT32 or not array.flags.c_contiguous:
                raise KernelError(
                    f"optimizer {self.spec.name} needs contiguous float32 arrays of equal size "
                    f"({size}), got {array.dtype}{list(array.shape)}"
                )
        if update.step < 1:
            raise KernelError(f"an update's step must be at least 1, got {update.step}")

    def _self_test(self, kernel: OptimizerKernel) -> bool:
        """Return True if the OpenCL optimizer and its NumPy reference agree bit for bit on test data.

        Both take three steps with the same random weights and gradients. The last one flushes tiny
        state.
        """
        rng = np.random.default_rng(7)
        size = 4096 + 13

        def random_values() -> np.ndarray:
            spread = 10.0 ** rng.uniform(-42, 8, size)
            normal = rng.standard_normal(size)
            return np.where(np.arange(size) % 4 == 0, normal * spread, normal).astype(np.float32)

        count = state_count(self.spec.name)
        weights = random_values()
        equal = True
        by_kernel = (weights.copy(), *(np.zeros(size, np.float32) for _ in range(count)))
        by_reference = (weights.copy(), *(np.zeros(size, np.float32) for _ in range(count)))
        for step in (1, 2, FLUSH_INTERVAL):
            gradient = random_values()
            addend = random_values() if step == 2 else None
            updates = [
                Update(
                    arrays[0], arrays[0], arrays[1:], gradient, 1 / 96, 0.01, step, addend=addend
                )
                for arrays in (by_kernel, by_reference)
            ]
            kernel.apply(updates[:1], self._engine.wait)
            self._reference.apply(updates[1])
            for a, b in zip(by_kernel, by_reference, strict=True):
                # NaN payloads may differ.
                same = (a.view(np.uint32) == b.view(np.uint32)) | (np.isnan(a) & np.isnan(b))
                if not same.all():
                    equal = False
        return equal


def _has_safe_constants(spec: OptimizerSpec) -> bool:
    """Return True if an optimizer's hyperparameters are moderate enough to rule out overflow.

    This assumes that the weights and gradients are bounded in magnitude too.
    """
    return (
        max(spec.weight_decay, spec.l1) <= MAX_SAFE_FACTOR
        and (spec.epsilon >= MIN_SAFE_EPSILON or spec.name in ("sgd", "momentum", "nesterov"))
        and spec.beta1 <= MAX_SAFE_BETA1
        and max(spec.momentum, spec.beta2, spec.decay) <= 1
    )


def _copy_state(updates: Sequence[Update]) -> list[np.ndarray]:
    try:
        return [array.copy() for update in updates for array in update.state]
    except MemoryError as error:
        raise HostOutOfMemory("out of memory while backing up the optimizer state") from error


def _all_outputs(predicate: Callable[[np.ndarray], bool], updates: Sequence[Update]) -> bool:
    """Return True if `predicate` holds for every array that the updates wrote."""
    for update in updates:
        for array in (update.out, *update.state):
            if not predicate(array if array.ndim == 1 else array.reshape(-1)):
                return False
    return True
