"""The NumPy reference implementations of the optimizers.

Sources: momentum, Polyak 1964; nesterov, Sutskever et al. 2013 (in the form that PyTorch uses);
adagrad, Duchi et al. 2011; rmsprop, Tieleman and Hinton 2012; adam, Kingma and Ba 2015; adamw,
Loshchilov and Hutter 2019.
"""

from collections.abc import Callable
from contextvars import copy_context

import numpy as np
from numpy import multiply, subtract

from paramserver_kernels.engine.magnitude import flush_tiny
from paramserver_kernels.engine.optimizer import (
    CoefficientCache,
    Coefficients,
    OptimizerSpec,
    Update,
    is_plain_sgd,
)

CHUNK = 65536
"""The number of elements that are updated at a time, so that all arrays involved fit in the cache."""


def _sgd(c: Coefficients, g: np.ndarray, t: np.ndarray) -> np.ndarray:
    multiply(g, c.rate, t)
    return t


def _momentum(c: Coefficients, g: np.ndarray, t: np.ndarray, velocity: np.ndarray) -> np.ndarray:
    velocity *= c.beta1
    velocity += g
    multiply(velocity, c.rate, out=t)
    return t


def _nesterov(c: Coefficients, g: np.ndarray, t: np.ndarray, velocity: np.ndarray) -> np.ndarray:
    velocity *= c.beta1
    velocity += g
    multiply(velocity, c.beta1, out=t)
    t += g
    t *= c.rate
    return t


def _adagrad(c: Coefficients, g: np.ndarray, t: np.ndarray, sums: np.ndarray) -> np.ndarray:
    multiply(g, g, out=t)
    sums += t
    return _adaptive_step(c, g, t, sums)


def _rmsprop(c: Coefficients, g: np.ndarray, t: np.ndarray, mean: np.ndarray) -> np.ndarray:
    multiply(g, g, out=t)
    t *= c.one_minus_beta1
    mean *= c.beta1
    mean += t
    return _adaptive_step(c, g, t, mean)


def _adaptive_step(
    c: Coefficients, g: np.ndarray, t: np.ndarray, squares: np.ndarray
) -> np.ndarray:
    np.sqrt(squares, out=t)
    t += c.epsilon
    g *= c.rate
    g /= t
    return g


def _adam(
    c: Coefficients, g: np.ndarray, t: np.ndarray, mean: np.ndarray, square: np.ndarray
) -> np.ndarray:
    multiply(g, c.one_minus_beta1, out=t)
    mean *= c.beta1
    mean += t
    g *= g
    g *= c.one_minus_beta2
    square *= c.beta2
    square += g
    np.sqrt(square, out=t)
    t *= c.correction
    t += c.epsilon
    multiply(mean, c.rate, out=g)
    g /= t
    return g


_STEPS: dict[str, Callable[..., np.ndarray]] = {
    "sgd": _sgd,
    "momentum": _momentum,
    "nesterov": _nesterov,
    "adagrad": _adagrad,
    "rmsprop": _rmsprop,
    "adam": _adam,
    "adamw": _adam,
}
"""Each updates its state from the gradient `g`, and returns what to subtract from the weights.

The result is written to `g`, or to the temporary array `t`.
"""


class _FloatErrorFlag:
    """Records floating-point overflow, division by zero and invalid operations.

    These are the only ways for finite inputs to produce non-finite results. NumPy reads the CPU's
    exception flags after each operation, so no extra pass over the result is needed.
    """

    def __init__(self) -> None:
        self.raised = False

    def install(self) -> None:
        """Make NumPy set this flag on a floating-point error instead of issuing a warning.

        The setting applies to the current `contextvars` context.
        """
        np.seterr(over="call", divide="call", invalid="call", under="ignore")
        np.seterrcall(self._record)

    def _record(self, kind: str, flag: int) -> None:
        self.raised = True


class ReferenceOptimizer:
    """An optimizer in NumPy that processes cache-sized chunks and reuses its scratch buffers.

    This class is not thread-safe.
    """

    def __init__(self, spec: OptimizerSpec) -> None:
        self._coefficients = CoefficientCache(spec)
        self._step = _STEPS[spec.name]
        self._decoupled = spec.name == "adamw"
        self._scaled = not is_plain_sgd(spec)
        self._scratch = np.empty((3, CHUNK), np.float32)
        self._rows = tuple(self._scratch)
        self._errors = _FloatErrorFlag()
        # Reusing a prepared context is faster than calling `np.errstate` on every step.
        self._context = copy_context()
        self._context.run(self._errors.install)

    def apply(self, update: Update) -> bool:
        """Apply an update that the caller has validated.

        The result is bit-identical to the kernel's on any device that rounds as IEEE 754 specifies.

        Returns:
            True if no floating-point error occurred, so that finite inputs gave finite results.
        """
        errors = self._errors
        errors.raised = False
        self._context.run(self._apply, update)
        return self._coefficients.finite and not errors.raised

    def _apply(self, update: Update) -> None:
        c = self._coefficients(update)
        if update.old_state:
            for array, old in zip(update.state, update.old_state, strict=True):
                np.copyto(array, old)
        arrays = (update.weights, update.out, update.gradient, *update.state)
        if update.weights.ndim != 1:
            arrays = tuple(array.reshape(-1) for array in arrays)
        size = update.weights.size
        addend = None if update.addend is None else update.addend.reshape(-1)
        if size <= CHUNK:
            self._chunk(c, size, addend, *arrays)
            return
        for start in range(0, size, CHUNK):
            stop = min(start + CHUNK, size)
            part = None if addend is None else addend[start:stop]
            self._chunk(c, stop - start, part, *(array[start:stop] for array in arrays))

    def _chunk(
        self,
        c: Coefficients,
        size: int,
        addend: np.ndarray | None,
        w: np.ndarray,
        out: np.ndarray,
        gradient: np.ndarray,
        *state: np.ndarray,
    ) -> None:
        if self._rows[0].size != size:
            self._rows = tuple(self._scratch[:, :size])
        g, t, decayed = self._rows
        if addend is not None:
            gradient = np.add(gradient, addend, g)
        if self._scaled:
            multiply(gradient, c.scale, g)
        else:
            g = gradient
        if self._decoupled:
            w = multiply(w, c.decay_factor, decayed)
        elif c.decay:
            multiply(w, c.decay, t)
            g += t
        if c.l1:
            np.sign(w, t)
            t *= c.l1
            g += t
        subtract(w, self._step(c, g, t, *state), out)
        if c.flush_first or c.flush_second:
            for array, threshold in zip(state, (c.flush_first, c.flush_second), strict=False):
                flush_tiny(array, threshold)
