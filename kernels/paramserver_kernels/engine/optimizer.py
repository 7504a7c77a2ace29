"""Optimizers: their names and constants, one update, and the coefficients that kernels take."""

from __future__ import annotations

import math
from contextvars import copy_context
from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

import numpy as np

from paramserver_kernels.errors import KernelError

OptimizerName = Literal["sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "adamw"]

OPTIMIZERS: tuple[OptimizerName, ...] = get_args(OptimizerName)
"""The names of all optimizers; a name's position is its code in the kernels."""

_STATES: dict[str, int] = dict(zip(OPTIMIZERS, (0, 1, 1, 1, 1, 2, 2), strict=True))


@dataclass(frozen=True)
class OptimizerSpec:
    """An optimizer's name and constants; an optimizer ignores the constants of others.

    These are the only defaults: tables and recipes read them from this class.
    """

    name: str
    """One of OPTIMIZERS."""
    momentum: float = 0.9
    beta1: float = 0.9
    beta2: float = 0.999
    decay: float = 0.99
    """rmsprop's share of the old mean square."""
    epsilon: float = 1e-8
    weight_decay: float = 0.0
    """This times the weights is added to the gradient; in adamw it shrinks the weights instead."""
    l1: float = 0.0
    """This times the sign of the weights is added to the gradient."""

    def __post_init__(self) -> None:
        state_count(self.name)


@dataclass(slots=True)
class Update:
    """One update of a range of weights; host arrays, float32, contiguous, all of one size."""

    weights: np.ndarray
    out: np.ndarray
    """Where the new weights are written; may be `weights` itself."""
    state: tuple[np.ndarray, ...]
    """As many arrays as `state_count` says, updated in place; zeros before the first update."""
    gradient: np.ndarray
    scale: float
    """Factor of the gradient, e.g. 1 / examples."""
    rate: float
    step: int
    """Number of this update since the state was zero, from 1, for adam's bias correction."""
    bounded: bool = False
    """True if weights, state and gradient are bounded (`paramserver_kernels.engine.magnitude`)."""
    momentum: float | None = None
    """This update's momentum, below 1; None for the optimizer's."""


class Coefficients(NamedTuple):
    """The scalars of one update, computed once in float64 and rounded once to float32."""

    scale: np.float32
    rate: np.float32
    keep: np.float32
    one: np.float32
    two: np.float32
    rest_one: np.float32
    rest_two: np.float32
    correction: np.float32
    epsilon: np.float32
    decay: np.float32
    l1: np.float32


def coefficients(
    spec: OptimizerSpec, scale: float, rate: float, step: int, momentum: float | None = None
) -> Coefficients:
    """Return an update's scalars, for the kernel and the reference alike."""
    one, two, times, correction = spec.momentum, 0.0, rate, 1.0
    if momentum is not None:
        one = momentum
    if is_plain(spec):
        scale, times = 1.0, scale * rate  # one product fewer for each element
    elif spec.name == "rmsprop":
        one = spec.decay
    elif spec.name in ("adam", "adamw"):
        one, two = spec.beta1, spec.beta2
        times = rate / (1 - one**step)
        correction = (1 - two**step) ** -0.5
    return Coefficients(
        scale=np.float32(scale),
        rate=np.float32(times),
        keep=np.float32(1 - rate * spec.weight_decay),
        one=np.float32(one),
        two=np.float32(two),
        rest_one=np.float32(1 - one),
        rest_two=np.float32(1 - two),
        correction=np.float32(correction),
        epsilon=np.float32(spec.epsilon),
        decay=np.float32(spec.weight_decay),
        l1=np.float32(spec.l1),
    )


def is_plain(spec: OptimizerSpec) -> bool:
    """Return True if an optimizer subtracts nothing but the gradient, times one number."""
    return spec.name == "sgd" and spec.weight_decay == 0 and spec.l1 == 0


class KnownCoefficients:
    """The coefficients of one optimizer, computed again only if they change."""

    def __init__(self, spec: OptimizerSpec) -> None:
        self._spec = spec
        self._counts = spec.name in ("adam", "adamw")
        self._scale = self._rate = np.nan
        self._momentum: float | None = None
        self._step = 0
        # What is too large for float32 becomes infinity without a warning: see `finite`. To enter a
        # prepared context is faster than to call `errstate` each time.
        self._quiet = copy_context()
        self._quiet.run(np.seterr, over="ignore")
        self._last = self._quiet.run(coefficients, spec, 1.0, 1.0, 1)
        self._constant = all(map(math.isfinite, self._last))
        self.finite = self._constant
        """True if the last ones are finite."""

    def __call__(
        self, scale: float, rate: float, step: int, momentum: float | None
    ) -> Coefficients:
        """Return an update's scalars, see `coefficients`."""
        if (
            rate != self._rate
            or scale != self._scale
            or momentum != self._momentum
            or (self._counts and step != self._step)
        ):
            self._scale, self._rate, self._step, self._momentum = scale, rate, step, momentum
            last = self._last = self._quiet.run(
                coefficients, self._spec, scale, rate, step, momentum
            )
            changing = math.isfinite(last.scale) and math.isfinite(last.rate)
            self.finite = self._constant and changing and math.isfinite(last.keep)
        return self._last


def state_count(name: str) -> int:
    """Return how many state arrays, each as large as the weights, an optimizer keeps: 0, 1 or 2."""
    if name not in _STATES:
        raise KernelError(f"unknown optimizer {name!r}: use one of {', '.join(OPTIMIZERS)}")
    return _STATES[name]
