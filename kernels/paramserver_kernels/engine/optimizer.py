"""Optimizer hyperparameters, update arguments, and the per-step coefficients passed to kernels."""

import math
from contextvars import copy_context
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from paramserver_kernels.engine.magnitude import TINY
from paramserver_kernels.engine.optimizer_names import OPTIMIZERS as OPTIMIZERS
from paramserver_kernels.engine.optimizer_names import OptimizerName as OptimizerName
from paramserver_kernels.errors import KernelError

_STATE_COUNTS: dict[str, int] = dict(zip(OPTIMIZERS, (0, 1, 1, 1, 1, 2, 2), strict=True))

FLUSH_INTERVAL = 16
"""Each step whose number is a multiple of this ends by flushing tiny state to zero.

The moment of a weight that gets no gradient decays until it is subnormal, and then stays so, because
0.9 times a few units in the last place rounds to the same number. Many processors are several times
slower on such values. A flush costs NumPy as much as four multiplications, and need not be frequent:
a moment that halves in each step still takes 26 steps from `TINY` to a subnormal number.
"""


@dataclass(frozen=True)
class OptimizerSpec:
    """An optimizer and its hyperparameters. The optimizer ignores any values that it does not use.

    Tables and recipes take their defaults from this class.

    Attributes:
        name: One of `OPTIMIZERS`.
        momentum: Momentum factor of "momentum" and "nesterov".
        beta1: Adam's decay rate for the first moment.
        beta2: Adam's decay rate for the second moment.
        decay: RMSprop's smoothing constant (`alpha` in PyTorch).
        epsilon: Added to the denominator for numerical stability.
        weight_decay: L2 penalty added to the gradient; decoupled weight decay for "adamw".
        l1: L1 penalty: `l1 * sign(weights)` is added to the gradient.

    Raises:
        KernelError: The name is unknown.
    """

    name: str
    momentum: float = 0.9
    beta1: float = 0.9
    beta2: float = 0.999
    decay: float = 0.99
    epsilon: float = 1e-8
    weight_decay: float = 0.0
    l1: float = 0.0

    def __post_init__(self) -> None:
        state_count(self.name)


@dataclass(slots=True)
class Update:
    """The arguments of one optimizer step. All arrays are contiguous float32 of equal size.

    Attributes:
        weights: The current weights.
        out: Receives the new weights; may alias `weights`.
        state: `state_count` arrays, updated in place; zeros before the first step.
        gradient: The gradient; not modified.
        scale: Multiplier applied to the gradient, e.g. 1 / batch size.
        rate: Learning rate.
        step: 1-based step number since the state was reset, for Adam's bias correction and for
            `FLUSH_INTERVAL`.
        bounded: True if weights, state, gradient and addend are known to be below `magnitude.BOUND`.
        momentum: Overrides the optimizer's momentum for this step; below 1.
        addend: Added to the gradient before scaling, in the same pass; not modified. The result is
            bit-identical to that for ``gradient + addend``.
        old_state: If given, the state is read from these arrays, which are not modified, and `state`
            only receives the new state.
        decay_rate: If given, AdamW's weight decay uses this learning rate instead of `rate`.
    """

    weights: np.ndarray
    out: np.ndarray
    state: tuple[np.ndarray, ...]
    gradient: np.ndarray
    scale: float
    rate: float
    step: int
    bounded: bool = False
    momentum: float | None = None
    addend: np.ndarray | None = None
    old_state: tuple[np.ndarray, ...] = ()
    decay_rate: float | None = None


class Coefficients(NamedTuple):
    """The scalars of one optimizer step, computed in float64 and rounded once to float32.

    `beta1` also holds the momentum or RMSprop's decay, `decay_factor` is AdamW's
    1 - rate * weight_decay, and `correction` is Adam's bias correction for the second moment.
    After the step, the elements of the first and the second state array become zero if their
    magnitude is below `flush_first` and `flush_second`. Both are 0 in a step without a flush.
    """

    scale: np.float32
    rate: np.float32
    decay_factor: np.float32
    beta1: np.float32
    beta2: np.float32
    one_minus_beta1: np.float32
    one_minus_beta2: np.float32
    correction: np.float32
    epsilon: np.float32
    decay: np.float32
    l1: np.float32
    flush_first: np.float32
    flush_second: np.float32


def coefficients(
    spec: OptimizerSpec,
    scale: float,
    rate: float,
    step: int,
    momentum: float | None = None,
    decay_rate: float | None = None,
) -> Coefficients:
    """Compute the scalars of an `Update`, which the kernel and the reference share."""
    beta1 = spec.momentum
    beta2 = 0.0
    step_size = rate
    correction = 1.0
    if momentum is not None:
        beta1 = momentum
    if is_plain_sgd(spec):
        # saves one multiplication per element
        step_size = scale * rate
        scale = 1.0
    elif spec.name == "rmsprop":
        beta1 = spec.decay
    elif spec.name in ("adam", "adamw"):
        beta1 = spec.beta1
        beta2 = spec.beta2
        step_size = rate / (1 - beta1**step)
        correction = (1 - beta2**step) ** -0.5
    decay_factor = 1 - (rate if decay_rate is None else decay_rate) * spec.weight_decay
    betas = beta1, beta2, 1 - beta1, 1 - beta2
    constants = spec.epsilon, spec.weight_decay, spec.l1
    thresholds = _flush_thresholds(spec) if step % FLUSH_INTERVAL == 0 else (0.0, 0.0)
    values = scale, step_size, decay_factor, *betas, correction, *constants, *thresholds
    return Coefficients(*np.array(values, np.float32))  # one conversion is faster than many


def _flush_thresholds(spec: OptimizerSpec) -> tuple[float, float]:
    """Return the magnitudes below which the first and the second state array are flushed.

    A step is divided by the root of the squared gradients plus epsilon. So the squares may be flushed
    only if their root is as small as a rounding error of epsilon, which lowers their threshold for an
    epsilon below 2^-27. For example, gradients of 1e-16 leave Adam with moments of 1e-16 and 1e-32.
    With an epsilon of 1e-20, flushing only the second one would make a step 10,000 times too long.
    """
    moments = float(TINY)
    squares = min(moments, (min(spec.epsilon, 1.0) * 2.0**-23) ** 2)
    return squares if spec.name in ("adagrad", "rmsprop") else moments, squares


def is_plain_sgd(spec: OptimizerSpec) -> bool:
    """Return True for SGD without weight decay or L1 penalty."""
    return spec.name == "sgd" and spec.weight_decay == 0 and spec.l1 == 0


class CoefficientCache:
    """Caches an optimizer's `Coefficients` until the arguments they depend on change."""

    def __init__(self, spec: OptimizerSpec) -> None:
        self._spec = spec
        self._depends_on_step = spec.name in ("adam", "adamw")
        self._scalars: tuple[float, float] | None = None
        self._overrides: tuple[float | None, float | None] | None = None
        self._step = 0
        # Overflow to infinity is reported through `finite`, not as a warning. Reusing a prepared
        # context is faster than calling `np.errstate` on every step.
        self._quiet = copy_context()
        self._quiet.run(np.seterr, over="ignore")
        self._last = self._quiet.run(coefficients, spec, 1.0, 1.0, 1)
        self._constants_finite = all(map(math.isfinite, self._last))
        self.finite = self._constants_finite
        """True if the most recent coefficients are all finite."""

    def __call__(self, update: Update) -> Coefficients:
        """Return the `coefficients` of one optimizer step, recomputing them only if necessary."""
        step = update.step
        scalars = update.scale, update.rate
        overrides = update.momentum, update.decay_rate
        if (
            scalars != self._scalars
            or overrides != self._overrides
            or (self._depends_on_step and step != self._step)
            or (step % FLUSH_INTERVAL == 0) != (self._step % FLUSH_INTERVAL == 0)
        ):
            self._scalars = scalars
            self._overrides = overrides
            self._step = step
            last = self._quiet.run(coefficients, self._spec, *scalars, step, *overrides)
            self._last = last
            changing = math.isfinite(last.scale) and math.isfinite(last.rate)
            self.finite = self._constants_finite and changing and math.isfinite(last.decay_factor)
        return self._last


def state_count(name: str) -> int:
    """Return the number of weight-sized state arrays (0, 1 or 2) that an optimizer needs.

    Raises:
        KernelError: The name is unknown.
    """
    if name not in _STATE_COUNTS:
        raise KernelError(f"unknown optimizer {name!r}: use one of {', '.join(OPTIMIZERS)}")
    return _STATE_COUNTS[name]
