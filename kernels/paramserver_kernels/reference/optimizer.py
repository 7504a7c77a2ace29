"""The numpy references of the optimizers.

Sources: momentum, Polyak 1964; nesterov, Sutskever et al. 2013 (in the form that PyTorch uses);
adagrad, Duchi et al. 2011; rmsprop, Tieleman and Hinton 2012; adam, Kingma and Ba 2015; adamw,
Loshchilov and Hutter 2019.
"""

from collections.abc import Callable
from contextvars import copy_context

import numpy as np
from numpy import multiply, subtract

from paramserver_kernels.engine.optimizer import (
    Coefficients,
    KnownCoefficients,
    OptimizerSpec,
    Update,
    is_plain,
)

CHUNK = 65536
"""Elements of one chunk: its scratch and five arrays stay in a core's cache."""


def _sgd(c: Coefficients, w: np.ndarray, out: np.ndarray, g: np.ndarray, t: np.ndarray) -> None:
    multiply(g, c.rate, t)
    subtract(w, t, out)


def _momentum(
    c: Coefficients,
    w: np.ndarray,
    out: np.ndarray,
    g: np.ndarray,
    t: np.ndarray,
    velocity: np.ndarray,
) -> None:
    velocity *= c.one
    velocity += g
    multiply(velocity, c.rate, out=t)
    subtract(w, t, out=out)


def _nesterov(
    c: Coefficients,
    w: np.ndarray,
    out: np.ndarray,
    g: np.ndarray,
    t: np.ndarray,
    velocity: np.ndarray,
) -> None:
    velocity *= c.one
    velocity += g
    multiply(velocity, c.one, out=t)
    t += g
    t *= c.rate
    subtract(w, t, out=out)


def _adagrad(
    c: Coefficients, w: np.ndarray, out: np.ndarray, g: np.ndarray, t: np.ndarray, sums: np.ndarray
) -> None:
    multiply(g, g, out=t)
    sums += t
    _divided(c, w, out, g, t, sums)


def _rmsprop(
    c: Coefficients, w: np.ndarray, out: np.ndarray, g: np.ndarray, t: np.ndarray, mean: np.ndarray
) -> None:
    multiply(g, g, out=t)
    t *= c.rest_one
    mean *= c.one
    mean += t
    _divided(c, w, out, g, t, mean)


def _divided(
    c: Coefficients,
    w: np.ndarray,
    out: np.ndarray,
    g: np.ndarray,
    t: np.ndarray,
    squares: np.ndarray,
) -> None:
    np.sqrt(squares, out=t)
    t += c.epsilon
    g *= c.rate
    g /= t
    subtract(w, g, out=out)


def _adam(
    c: Coefficients,
    w: np.ndarray,
    out: np.ndarray,
    g: np.ndarray,
    t: np.ndarray,
    mean: np.ndarray,
    square: np.ndarray,
) -> None:
    multiply(g, c.rest_one, out=t)
    mean *= c.one
    mean += t
    g *= g
    g *= c.rest_two
    square *= c.two
    square += g
    np.sqrt(square, out=t)
    t *= c.correction
    t += c.epsilon
    multiply(mean, c.rate, out=g)
    g /= t
    subtract(w, g, out=out)


_STEPS: dict[str, Callable[..., None]] = {
    "sgd": _sgd,
    "momentum": _momentum,
    "nesterov": _nesterov,
    "adagrad": _adagrad,
    "rmsprop": _rmsprop,
    "adam": _adam,
    "adamw": _adam,
}


class _Faults:
    """Notes that an operation overflowed, divided by zero or was invalid.

    Only so do finite numbers become others. The processor notes it on its own, and numpy asks it after
    each operation, so that no pass over the result is needed.
    """

    def __init__(self) -> None:
        self.seen = False

    def watch(self) -> None:
        """Have numpy note faults here, in the present context, instead of warning of them."""
        np.seterr(over="call", divide="call", invalid="call", under="ignore")
        np.seterrcall(self._note)

    def _note(self, kind: str, flag: int) -> None:
        self.seen = True


class ReferenceOptimizer:
    """An optimizer in numpy, one cache-sized chunk at a time, with scratch that is kept and reused.

    It belongs to one thread at a time.
    """

    def __init__(self, spec: OptimizerSpec) -> None:
        self._coefficients = KnownCoefficients(spec)
        self._run = _STEPS[spec.name]
        self._decoupled = spec.name == "adamw"
        self._scaled = not is_plain(spec)
        self._scratch = np.empty((3, CHUNK), np.float32)
        self._rows = tuple(self._scratch)
        self._faults = _Faults()
        # To enter a prepared context is faster than to call `errstate` each time.
        self._watched = copy_context()
        self._watched.run(self._faults.watch)
        self._here = self._apply

    def apply(self, update: Update) -> bool:
        """Apply one update, already checked; bit-equal to the kernel by IEEE 754's rounding.

        Return True only if finite weights, state and gradient gave finite weights and state.
        """
        faults = self._faults
        faults.seen = False
        self._watched.run(self._here, update)
        return self._coefficients.finite and not faults.seen

    def _apply(self, update: Update) -> None:
        c = self._coefficients(update.scale, update.rate, update.step, update.momentum)
        weights = update.weights
        if not self._scaled and weights.size == self._rows[0].size and weights.ndim == 1:
            # Plain sgd on a slice as large as the last one: its cost is mostly Python's overhead.
            scratch = self._rows[0]
            multiply(update.gradient, c.rate, scratch)
            subtract(weights, scratch, update.out)
            return
        arrays = (update.weights, update.out, update.gradient, *update.state)
        if update.weights.ndim != 1:
            arrays = tuple(array.reshape(-1) for array in arrays)
        size = update.weights.size
        if size <= CHUNK:
            self._chunk(c, size, *arrays)
            return
        for start in range(0, size, CHUNK):
            stop = min(start + CHUNK, size)
            self._chunk(c, stop - start, *(array[start:stop] for array in arrays))

    def _chunk(
        self,
        c: Coefficients,
        size: int,
        w: np.ndarray,
        out: np.ndarray,
        gradient: np.ndarray,
        *state: np.ndarray,
    ) -> None:
        if self._rows[0].size != size:
            self._rows = tuple(self._scratch[:, :size])
        g, t, kept = self._rows
        if self._scaled:
            multiply(gradient, c.scale, g)
        else:
            g = gradient
        if self._decoupled:
            w = multiply(w, c.keep, kept)
        elif c.decay != 0:
            multiply(w, c.decay, t)
            g += t
        if c.l1 != 0:
            np.sign(w, t)
            t *= c.l1
            g += t
        self._run(c, w, out, g, t, *state)
