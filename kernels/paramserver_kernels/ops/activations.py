"""Activations as separate operations; products fuse them instead (`paramserver_kernels.engine.epilogue`).

All but softmax take arrays of any one size, and `out` may be an input.
"""

from __future__ import annotations

import math

import numpy as np

from paramserver_kernels.engine.activations import BY_CODE
from paramserver_kernels.engine.activations import activation as find_activation
from paramserver_kernels.engine.checks import check_same, check_type, check_whole
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Elements that are worth a work-item."""
ROW_GRAIN = 2048
"""Elements of rows that are worth a work-item of softmax."""


def activate(engine: Engine, name: str, x: Array, out: Array) -> None:
    """Compute `out = f(x)` of the named activation."""
    size = check_whole("activate", x, out)
    engine.run(ACTIVATE, (x, out), (find_activation(name).code,), items=size, grain=GRAIN)


def activate_gradient(engine: Engine, name: str, delta: Array, y: Array, out: Array) -> None:
    """Compute the gradient by x, `out = delta * f'(x)`, from the activation's output y."""
    size = check_whole("activate_gradient", delta, y, out)
    code = find_activation(name).code
    engine.run(ACTIVATE_GRADIENT, (delta, y, out), (code,), items=size, grain=GRAIN)


def gelu(engine: Engine, x: Array, out: Array) -> None:
    """Compute `out = x P(X <= x)` of a standard normal X.

    Source: Hendrycks and Gimpel 2016, "Gaussian error linear units", in the exact form, by erf.
    """
    size = check_whole("gelu", x, out)
    engine.run(GELU, (x, out), items=size, grain=GRAIN)


def gelu_gradient(engine: Engine, delta: Array, x: Array, out: Array) -> None:
    """Compute the gradient by x. It needs x itself, since gelu is not injective below zero."""
    size = check_whole("gelu_gradient", delta, x, out)
    engine.run(GELU_GRADIENT, (delta, x, out), items=size, grain=GRAIN)


def softmax(engine: Engine, x: Array, out: Array) -> None:
    """Compute `exp(x) / sum(exp(x))` of each row of x[B,C]; `out` may be x."""
    _run(engine, SOFTMAX, x, out)


def _run(engine: Engine, operation: Operation, *arrays: Array) -> None:
    shape = arrays[0].shape
    if len(shape) != 2 or 0 in shape:
        raise KernelError(f"softmax takes a matrix with rows, got {list(shape)}")
    check_same("softmax", *((array, shape) for array in arrays))
    for array in arrays:
        check_type("softmax", array, np.float32)
    rows, columns = shape
    engine.run(operation, arrays, (columns,), items=rows, grain=max(1, ROW_GRAIN // columns))


def activate_reference(x: np.ndarray, out: np.ndarray, code: int) -> None:
    """Apply an activation."""
    np.copyto(out.reshape(-1), x.reshape(-1))
    BY_CODE[code].apply(out)


def activate_gradient_reference(
    delta: np.ndarray, y: np.ndarray, out: np.ndarray, code: int
) -> None:
    """Multiply by an activation's derivative."""
    given = delta.reshape(-1).copy()
    BY_CODE[code].derive(given, y.reshape(-1))
    out.reshape(-1)[...] = given


_erfc = np.frompyfunc(math.erfc, 1, 1)
"""numpy itself has none."""


def _mass(x: np.ndarray) -> np.ndarray:
    """Return a standard normal's mass below x."""
    mass: np.ndarray = 0.5 * np.asarray(_erfc(-x * math.sqrt(0.5)), x.dtype)
    return mass


def gelu_reference(x: np.ndarray, out: np.ndarray) -> None:
    """Multiply by the normal distribution's mass below."""
    flat = x.reshape(-1)
    np.multiply(flat, _mass(flat), out=out.reshape(-1))


def gelu_gradient_reference(delta: np.ndarray, x: np.ndarray, out: np.ndarray) -> None:
    """Multiply by gelu's derivative: the mass below, and x times the density."""
    flat = x.reshape(-1)
    with np.errstate(over="ignore"):
        density = np.exp(-0.5 * flat * flat) * (0.5 / math.pi) ** 0.5
    np.multiply(delta.reshape(-1), _mass(flat) + flat * density, out=out.reshape(-1))


def softmax_reference(x: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Compute softmax, shifted by each row's maximum."""
    np.subtract(x, x.max(axis=1, keepdims=True), out=out)
    np.exp(out, out=out)
    out /= out.sum(axis=1, keepdims=True)


ACTIVATE = Operation("activate", "activations.cl", 2, (np.int32,), activate_reference)
ACTIVATE_GRADIENT = Operation(
    "activate_gradient", "activations.cl", 3, (np.int32,), activate_gradient_reference
)
GELU = Operation("gelu", "activations.cl", 2, (), gelu_reference)
GELU_GRADIENT = Operation("gelu_gradient", "activations.cl", 3, (), gelu_gradient_reference)
SOFTMAX = Operation("softmax", "softmax.cl", 2, (np.int32,), softmax_reference)
