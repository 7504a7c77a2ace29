"""Layer normalization.

Source: Ba, Kiros and Hinton 2016, "Layer normalization".

The summation order depends only on the shapes.
"""

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_matrix,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_COLUMN, TEAM_PER_ROW, Operation

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""

EPSILON = 1e-5
"""Added to the variance to avoid division by zero."""


def layer_norm(
    engine: Engine,
    x: Array,
    gain: Array,
    bias: Array,
    out: Array,
    moments: Array,
    *,
    epsilon: float = EPSILON,
) -> None:
    """Normalize each row: `out = (x - mean) / sqrt(variance + epsilon) * gain + bias`.

    Args:
        engine: The engine to run on.
        x: [B,C].
        gain: [C], the scale (gamma).
        bias: [C], the shift (beta).
        out: [B,C]; may alias `x` unless the backward pass is needed.
        moments: [2,B]; receives the mean and inverse standard deviation for the backward pass.
        epsilon: Added to the variance.
    """
    rows, columns = _check_rows("layer_norm", x, gain, moments)
    check_arrays("layer_norm", (bias, (columns,)), (out, x.shape))
    scalars = (columns, epsilon)
    grain = max(1, GRAIN // columns)
    engine.run(LAYER_NORM, (x, gain, bias, out, moments), scalars, items=rows, grain=grain)


def layer_norm_gradient(
    engine: Engine,
    grad_output: Array,
    x: Array,
    gain: Array,
    moments: Array,
    out: Array,
    grad_gain: Array,
    grad_bias: Array,
) -> None:
    """Compute the gradients of `layer_norm` with respect to its input, gain and bias.

    Args:
        engine: The engine to run on.
        grad_output: [B,C].
        x: [B,C], the forward input.
        gain: [C].
        moments: As written by `layer_norm`.
        out: [B,C]; receives the input gradient and may alias `grad_output`.
        grad_gain: [C]; receives the gain gradient.
        grad_bias: [C]; receives the bias gradient.
    """
    op_name = "layer_norm_gradient"
    rows, columns = _check_rows(op_name, x, gain, moments)
    check_arrays(op_name, (grad_output, x.shape), (out, x.shape))
    check_arrays(op_name, (grad_gain, (columns,)), (grad_bias, (columns,)))
    arrays = (grad_output, x, moments, grad_gain, grad_bias)
    column_grain = max(16, GRAIN // rows)
    engine.run(LAYER_NORM_PRODUCTS, arrays, (rows,), items=columns, grain=column_grain)
    grain = max(1, GRAIN // columns)
    backward_arrays = (grad_output, x, gain, moments, out)
    engine.run(LAYER_NORM_GRADIENT, backward_arrays, (columns,), items=rows, grain=grain)


def _check_rows(op_name: str, x: Array, gain: Array, moments: Array) -> tuple[int, int]:
    """Validate the shapes, and return the number of rows and columns of `x`."""
    rows, columns = check_matrix(op_name, x)
    check_arrays(op_name, (gain, (columns,)), (moments, (2, rows)))
    return rows, columns


def layer_norm_reference(
    x: np.ndarray,
    gain: np.ndarray,
    bias: np.ndarray,
    out: np.ndarray,
    moments: np.ndarray,
    columns: int,
    epsilon: float,
) -> None:
    """Normalize, scale and shift each row."""
    moments[0] = x.mean(axis=1)
    centered = x - moments[0, :, None]
    moments[1] = 1 / np.sqrt(np.square(centered).mean(axis=1) + x.dtype.type(epsilon))
    np.multiply(centered * moments[1, :, None], gain, out=out)
    out += bias


def layer_norm_gradient_reference(
    grad_output: np.ndarray,
    x: np.ndarray,
    gain: np.ndarray,
    moments: np.ndarray,
    out: np.ndarray,
    columns: int,
) -> None:
    """Compute the gradient of layer normalization with respect to its input."""
    mean, inv_std = moments[..., None]
    grad = grad_output * gain
    normalized = (x - mean) * inv_std
    mean_grad = grad.mean(axis=1, keepdims=True)
    mean_projection = (grad * normalized).mean(axis=1, keepdims=True)
    np.multiply(inv_std, grad - mean_grad - normalized * mean_projection, out=out)


def layer_norm_products_reference(
    grad_output: np.ndarray,
    x: np.ndarray,
    moments: np.ndarray,
    grad_gain: np.ndarray,
    grad_bias: np.ndarray,
    rows: int,
) -> None:
    """Compute the gain and bias gradients, summing rows in order."""
    mean, inv_std = moments[..., None]
    np.add.reduce(grad_output * ((x - mean) * inv_std), axis=0, out=grad_gain)
    np.add.reduce(grad_output, axis=0, out=grad_bias)


_SOURCE = "normalize.cl"
LAYER_NORM = Operation.of(layer_norm_reference, _SOURCE, np.int32, np.float32, group=TEAM_PER_ROW)
LAYER_NORM_GRADIENT = Operation.of(
    layer_norm_gradient_reference, _SOURCE, np.int32, group=TEAM_PER_ROW
)
LAYER_NORM_PRODUCTS = Operation.of(
    layer_norm_products_reference, _SOURCE, np.int32, group=TEAM_PER_COLUMN
)
