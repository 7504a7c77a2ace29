"""Bounds on the weights of each unit (Srivastava et al. 2014, "Dropout", section 5.1).

The weights that a layer computes with are scaled down to the bound, and the gradient is that of this
scaling. So no optimizer and no server has to know the bound.
"""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.checks import check_floats, check_same
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Elements that are worth a work-item."""


def max_norm(engine: Engine, weights: Array, out: Array, *, limit: float) -> None:
    """Write weights[I,U], with each column that is longer than `limit` scaled down to that."""
    rows, columns = _check("max_norm", weights, out, limit)
    grain = max(16, GRAIN // rows)
    engine.run(MAX_NORM, (weights, out), (rows, limit), items=columns, grain=grain)


def max_norm_gradient(
    engine: Engine, delta: Array, weights: Array, out: Array, *, limit: float
) -> None:
    """Compute the gradient by weights[I,U] from `delta`, that by `max_norm`'s output.

    `out` may be delta.
    """
    rows, columns = _check("max_norm_gradient", weights, out, limit)
    check_same("max_norm_gradient", (delta, weights.shape))
    check_floats("max_norm_gradient", delta)
    arrays, grain = (delta, weights, out), max(16, GRAIN // rows)
    engine.run(MAX_NORM_GRADIENT, arrays, (rows, limit), items=columns, grain=grain)


def _check(what: str, weights: Array, out: Array, limit: float) -> tuple[int, int]:
    if len(weights.shape) != 2 or not limit > 0:
        raise KernelError(f"{what} takes a matrix and a positive limit")
    check_same(what, (out, weights.shape))
    check_floats(what, weights, out)
    return weights.shape[0], weights.shape[1]


def _factors(weights: np.ndarray, limit: float) -> tuple[np.ndarray, np.ndarray]:
    """Return the squared norm of each column, and the factor that brings it to the limit."""
    square = np.square(weights).sum(axis=0)
    with np.errstate(divide="ignore", invalid="ignore"):
        factor = np.where(np.sqrt(square) > limit, limit / np.sqrt(square), 1)
    return square, factor.astype(weights.dtype)


def max_norm_reference(weights: np.ndarray, out: np.ndarray, rows: int, limit: float) -> None:
    """Scale long columns down."""
    np.multiply(weights, _factors(weights, limit)[1], out=out)


def max_norm_gradient_reference(
    delta: np.ndarray, weights: np.ndarray, out: np.ndarray, rows: int, limit: float
) -> None:
    """Take away what lies along a long column, and scale the rest."""
    square, factor = _factors(weights, limit)
    with np.errstate(divide="ignore", invalid="ignore"):
        part = np.where(np.sqrt(square) > limit, (weights * delta).sum(axis=0) / square, 0)
    out[...] = (delta - weights * part.astype(weights.dtype)) * factor


MAX_NORM = Operation("max_norm", "max_norm.cl", 2, (np.int32, np.float32), max_norm_reference)
MAX_NORM_GRADIENT = Operation(
    "max_norm_gradient", "max_norm.cl", 3, (np.int32, np.float32), max_norm_gradient_reference
)
