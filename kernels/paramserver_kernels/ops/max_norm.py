"""Max-norm constraint on each unit's weights (Srivastava et al. 2014, "Dropout", section 5.1).

It is a reparameterization: the layer uses rescaled weights, and the gradient flows through the
rescaling. So neither the optimizer nor the shards need to know about the constraint.
"""

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_matrix
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_COLUMN, Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""


def max_norm(engine: Engine, weights: Array, out: Array, *, limit: float) -> None:
    """Copy weights[I,U] to out[I,U], rescaling each column to an L2 norm of at most `limit`."""
    _run(engine, MAX_NORM, (weights, out), limit)


def max_norm_gradient(
    engine: Engine, grad_output: Array, weights: Array, out: Array, *, limit: float
) -> None:
    """Compute the gradient of `max_norm` with respect to the weights.

    All arrays are [I,U]; `out` may alias `grad_output`.
    """
    _run(engine, MAX_NORM_GRADIENT, (grad_output, weights, out), limit)


def _run(engine: Engine, operation: Operation, arrays: tuple[Array, ...], limit: float) -> None:
    """Enqueue an operation on matrices of one shape, with a column as its item."""
    rows, columns = check_matrix(operation.name, *arrays)
    if not limit > 0:
        raise KernelError(f"{operation.name}: expected a positive limit, got {limit}")
    engine.run(operation, arrays, (rows, limit), items=columns, grain=max(16, GRAIN // rows))


def _factors(weights: np.ndarray, limit: float) -> tuple[np.ndarray, np.ndarray]:
    """Return each column's squared norm, and the factor that caps its norm at `limit`."""
    square = np.square(weights).sum(axis=0)
    with np.errstate(divide="ignore", invalid="ignore"):
        factor = np.where(np.sqrt(square) > limit, limit / np.sqrt(square), 1)
    return square, factor.astype(weights.dtype)


def max_norm_reference(weights: np.ndarray, out: np.ndarray, rows: int, limit: float) -> None:
    """Rescale the columns whose norm exceeds `limit`."""
    np.multiply(weights, _factors(weights, limit)[1], out=out)


def max_norm_gradient_reference(
    grad_output: np.ndarray, weights: np.ndarray, out: np.ndarray, rows: int, limit: float
) -> None:
    """Compute the gradient of `max_norm` in NumPy.

    For each rescaled column, the gradient's radial component is removed, and the rest is rescaled.
    """
    square, factor = _factors(weights, limit)
    with np.errstate(divide="ignore", invalid="ignore"):
        projection = np.where(
            np.sqrt(square) > limit, (weights * grad_output).sum(axis=0) / square, 0
        )
    out[...] = (grad_output - weights * projection.astype(weights.dtype)) * factor


MAX_NORM = Operation.of(
    max_norm_reference, "max_norm.cl", np.int32, np.float32, group=TEAM_PER_COLUMN
)
MAX_NORM_GRADIENT = Operation.of(
    max_norm_gradient_reference, "max_norm.cl", np.int32, np.float32, group=TEAM_PER_COLUMN
)
