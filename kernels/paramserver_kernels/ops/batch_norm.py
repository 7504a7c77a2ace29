"""Batch normalization of matrices [B,C] and images [B,C,H,W].

Source: Ioffe and Szegedy 2015, "Batch normalization: accelerating deep network training by reducing
internal covariate shift".

The summation order depends only on the shapes.

The running mean and variance used for inference are model parameters, `running[2,C]`, initialized to
zeros and ones. Training never writes them directly: `running_stats_update` computes their change.
"""

import math
from functools import partial

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_arrays
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_COLUMN, TEAM_PER_ROW, Operation
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.reductions import column_sum

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""

EPSILON = 1e-5
"""Added to the variance to avoid division by zero."""


def batch_norm(
    engine: Engine,
    x: Array,
    gain: Array,
    bias: Array,
    out: Array,
    moments: Array,
    workspace: Array,
    *,
    epsilon: float = EPSILON,
) -> None:
    """Normalize each channel with the minibatch's mean and variance (training mode).

    Args:
        engine: The engine to run on.
        x: [B,C] or [B,C,H,W].
        gain: [C], the scale (gamma).
        bias: [C], the shift (beta).
        out: Shaped like `x`; may alias it unless the backward pass is needed.
        moments: [2,C]; receives the mean and inverse standard deviation for the backward pass.
        workspace: [2,B,C] scratch; may be empty if `x` has no spatial dimensions.
        epsilon: Added to the variance.
    """
    op_name = "batch_norm"
    batch, channels, size = _check_planes(op_name, x, gain, moments, workspace)
    check_arrays(op_name, (bias, (channels,)), (out, x.shape))
    planes = batch * channels
    count = batch * size
    geometry = (channels, size)
    per_plane = partial(engine.run, items=planes, grain=max(1, GRAIN // size))
    per_channel = partial(engine.run, items=channels, grain=max(16, GRAIN // batch))
    if size == 1:
        per_channel(COLUMN_MOMENTS, (x, moments), (batch, epsilon))
    else:
        per_plane(PLANE_SUMS, (x, workspace), (size,))
        per_channel(CHANNEL_MEANS, (workspace, moments), (batch, count))
        per_plane(PLANE_SQUARES, (x, moments, workspace), geometry)
        per_channel(CHANNEL_DEVIATIONS, (workspace, moments), (batch, count, epsilon))
    engine.run(BATCH_NORMALIZE, (x, gain, bias, moments, out), geometry, items=x.size, grain=GRAIN)


def running_stats_update(
    engine: Engine,
    running: Array,
    moments: Array,
    out: Array,
    shape: tuple[int, ...],
    *,
    momentum: float = 0.1,
    epsilon: float = EPSILON,
) -> None:
    """Compute how a minibatch changes the running mean and variance.

    The new statistics move toward the minibatch's mean and unbiased variance by the fraction
    `momentum`. The result is (old - new) * B, where B is the number of examples. In this form it looks
    like a gradient that is summed over the examples, so the shards can average the updates of a step
    just as they average its gradients.

    A channel that still has its initial mean of 0 and variance of 1 takes the minibatch's statistics in
    full. With a small `momentum`, those arbitrary values would otherwise distort hundreds of steps.

    Args:
        engine: The engine to run on.
        running: [2,C], the running mean and variance; not modified.
        moments: As written by `batch_norm`.
        out: [2,C]; receives the update.
        shape: The shape of the input to `batch_norm`.
        momentum: Weight of the minibatch's statistics, 0 to 1.
        epsilon: As in `batch_norm`.
    """
    op_name = "running_stats_update"
    examples, channels, *extent = shape
    count = examples * math.prod(extent)
    arrays = (running, moments, out)
    check_arrays(op_name, *((array, (2, channels)) for array in arrays))
    scalars = (momentum * examples, examples, count / max(count - 1, 1), epsilon)
    engine.run(RUNNING_STATS_UPDATE, arrays, scalars, items=channels, grain=GRAIN)


def batch_norm_inference(
    engine: Engine,
    x: Array,
    gain: Array,
    bias: Array,
    running: Array,
    out: Array,
    moments: Array,
    *,
    epsilon: float = EPSILON,
) -> None:
    """Normalize each channel with the running mean and variance (evaluation mode).

    Args:
        engine: The engine to run on.
        x: [B,C] or [B,C,H,W].
        gain: [C], the scale (gamma).
        bias: [C], the shift (beta).
        running: [2,C], the running mean and variance.
        out: Shaped like `x`; may alias it.
        moments: [2,C] scratch.
        epsilon: Added to the variance.
    """
    op_name = "batch_norm_inference"
    _, channels, size = _check_planes(op_name, x, gain, moments, None)
    check_arrays(op_name, (bias, (channels,)), (running, (2, channels)), (out, x.shape))
    engine.run(RUNNING_MOMENTS, (running, moments), (epsilon,), items=channels, grain=GRAIN)
    arrays = (x, gain, bias, moments, out)
    engine.run(BATCH_NORMALIZE, arrays, (channels, size), items=x.size, grain=GRAIN)


def batch_norm_gradient(
    engine: Engine,
    grad_output: Array,
    x: Array,
    gain: Array,
    moments: Array,
    workspace: Array,
    out: Array,
    grad_gain: Array,
    grad_bias: Array,
) -> None:
    """Compute the gradients of `batch_norm` with respect to its input, gain and bias.

    Args:
        engine: The engine to run on.
        grad_output: Shaped like `x`.
        x: The forward input.
        gain: [C].
        moments: As written by `batch_norm`.
        workspace: Scratch, as in `batch_norm`.
        out: Receives the input gradient; may alias `grad_output`.
        grad_gain: [C]; receives the gain gradient.
        grad_bias: [C]; receives the bias gradient.
    """
    op_name = "batch_norm_gradient"
    batch, channels, size = _check_planes(op_name, x, gain, moments, workspace)
    check_arrays(op_name, (grad_output, x.shape), (out, x.shape))
    check_arrays(op_name, (grad_gain, (channels,)), (grad_bias, (channels,)))
    planes = batch * channels
    geometry = (channels, size)
    if size == 1:
        column_grain = max(16, GRAIN // batch)
        columns = (grad_output, x, moments, grad_gain, grad_bias)
        engine.run(COLUMN_PRODUCTS, columns, (batch,), items=channels, grain=column_grain)
    else:
        arrays = (grad_output, x, moments, workspace)
        grain = max(1, GRAIN // size)
        engine.run(PLANE_PRODUCTS, arrays, geometry, items=planes, grain=grain)
        column_sum(engine, workspace.view(0, (batch, channels)), grad_bias)
        column_sum(engine, workspace.view(planes, (batch, channels)), grad_gain)
    backward_arrays = (grad_output, x, gain, moments, grad_gain, grad_bias, out)
    scalars = (*geometry, batch * size)
    engine.run(BATCH_NORMALIZE_GRADIENT, backward_arrays, scalars, items=x.size, grain=GRAIN)


def _check_planes(
    op_name: str, x: Array, gain: Array, moments: Array, workspace: Array | None
) -> tuple[int, int, int]:
    """Validate the shapes, and return the batch size, the channels, and a feature map's size."""
    if len(x.shape) not in (2, 4) or 0 in x.shape:
        raise KernelError(f"{op_name}: expected shape [B,C] or [B,C,H,W], got {list(x.shape)}")
    batch, channels, *extent = x.shape
    check_arrays(op_name, (x, x.shape), (gain, (channels,)), (moments, (2, channels)))
    if workspace is not None and math.prod(extent) > 1:
        check_arrays(f"{op_name}'s workspace", (workspace, (2, batch, channels)))
    return batch, channels, math.prod(extent)


def column_moments_reference(x: np.ndarray, moments: np.ndarray, rows: int, epsilon: float) -> None:
    """Compute the mean and inverse standard deviation of each column, summing rows in order."""
    matrix = x.reshape(rows, -1)
    moments[0] = np.add.reduce(matrix, axis=0) / rows
    squares = np.add.reduce(np.square(matrix - moments[0]), axis=0)
    moments[1] = 1 / np.sqrt(squares / rows + x.dtype.type(epsilon))


def column_products_reference(
    grad_output: np.ndarray,
    x: np.ndarray,
    moments: np.ndarray,
    grad_gain: np.ndarray,
    grad_bias: np.ndarray,
    rows: int,
) -> None:
    """Compute the gain and bias gradients for a matrix, summing rows in order."""
    mean, inv_std = moments
    grad = grad_output.reshape(rows, -1)
    np.add.reduce(grad * ((x.reshape(grad.shape) - mean) * inv_std), axis=0, out=grad_gain)
    np.add.reduce(grad, axis=0, out=grad_bias)


def plane_sums_reference(x: np.ndarray, workspace: np.ndarray, size: int) -> None:
    """Sum each feature map over its spatial dimensions."""
    workspace[0] = x.reshape(*x.shape[:2], size).sum(axis=2)


def channel_means_reference(
    workspace: np.ndarray, moments: np.ndarray, rows: int, count: float
) -> None:
    """Compute each channel's mean from the per-feature-map sums in workspace[0]."""
    moments[0] = np.add.reduce(workspace[0], axis=0) / count


def plane_squares_reference(
    x: np.ndarray, moments: np.ndarray, workspace: np.ndarray, channels: int, size: int
) -> None:
    """Sum each feature map's squared deviations from its channel's mean."""
    centered = x.reshape(-1, channels, size) - moments[0, :, None]
    workspace[0] = np.square(centered).sum(axis=2)


def channel_deviations_reference(
    workspace: np.ndarray, moments: np.ndarray, rows: int, count: float, epsilon: float
) -> None:
    """Compute each channel's inverse standard deviation."""
    squares = np.add.reduce(workspace[0], axis=0)
    moments[1] = 1 / np.sqrt(squares / count + workspace.dtype.type(epsilon))


def running_stats_update_reference(
    running: np.ndarray,
    moments: np.ndarray,
    out: np.ndarray,
    scale: float,
    fresh_scale: float,
    unbiased: float,
    epsilon: float,
) -> None:
    """Compute the update of batch normalization's running mean and variance.

    `out` receives the amount to subtract from `running`, which is `scale` times the difference between
    the running statistics and the minibatch's statistics. A channel that has its initial statistics
    gets `fresh_scale` instead.
    """
    variance = np.maximum(moments[1] ** -2 - moments.dtype.type(epsilon), 0)
    result = np.stack((moments[0], variance * moments.dtype.type(unbiased)))
    is_fresh = (running[0] == 0) & (running[1] == 1)
    scales = np.where(is_fresh, fresh_scale, scale).astype(moments.dtype)
    np.multiply(running - result, scales, out=out)


def running_moments_reference(running: np.ndarray, moments: np.ndarray, epsilon: float) -> None:
    """Compute the mean and inverse standard deviation from the running statistics."""
    moments[0] = running[0]
    moments[1] = 1 / np.sqrt(np.maximum(running[1], 0) + running.dtype.type(epsilon))


def batch_normalize_reference(
    x: np.ndarray,
    gain: np.ndarray,
    bias: np.ndarray,
    moments: np.ndarray,
    out: np.ndarray,
    channels: int,
    size: int,
) -> None:
    """Normalize, scale and shift each channel."""
    mean, inv_std = moments[..., None]
    result = (x.reshape(-1, channels, size) - mean) * (inv_std * gain[:, None]) + bias[:, None]
    out[...] = result.reshape(out.shape)


def plane_products_reference(
    grad_output: np.ndarray,
    x: np.ndarray,
    moments: np.ndarray,
    workspace: np.ndarray,
    channels: int,
    size: int,
) -> None:
    """Sum grad_output, and grad_output times the normalized input, over each feature map."""
    mean, inv_std = moments[..., None]
    grad = grad_output.reshape(-1, channels, size)
    workspace[0] = grad.sum(axis=2)
    workspace[1] = (grad * ((x.reshape(grad.shape) - mean) * inv_std)).sum(axis=2)


def batch_normalize_gradient_reference(
    grad_output: np.ndarray,
    x: np.ndarray,
    gain: np.ndarray,
    moments: np.ndarray,
    grad_gain: np.ndarray,
    grad_bias: np.ndarray,
    out: np.ndarray,
    channels: int,
    size: int,
    count: float,
) -> None:
    """Compute the gradient of batch normalization with respect to its input."""
    mean, inv_std = moments[..., None]
    grad = grad_output.reshape(-1, channels, size)
    normalized = (x.reshape(grad.shape) - mean) * inv_std
    mean_grad_gain = grad_gain[:, None] / count
    mean_grad = grad_bias[:, None] / count
    result = gain[:, None] * inv_std * (grad - mean_grad - normalized * mean_grad_gain)
    out[...] = result.reshape(out.shape)


_SOURCE = "normalize.cl"
_PLANES = (np.uint64, np.uint64)  # channels, H * W
COLUMN_MOMENTS = Operation.of(
    column_moments_reference, _SOURCE, np.int32, np.float32, group=TEAM_PER_COLUMN
)
COLUMN_PRODUCTS = Operation.of(column_products_reference, _SOURCE, np.int32, group=TEAM_PER_COLUMN)
PLANE_SUMS = Operation.of(plane_sums_reference, _SOURCE, np.int32, group=TEAM_PER_ROW)
CHANNEL_MEANS = Operation.of(
    channel_means_reference, _SOURCE, np.int32, np.float32, group=TEAM_PER_COLUMN
)
PLANE_SQUARES = Operation.of(plane_squares_reference, _SOURCE, *_PLANES, group=TEAM_PER_ROW)
CHANNEL_DEVIATIONS = Operation.of(
    channel_deviations_reference, _SOURCE, np.int32, np.float32, np.float32, group=TEAM_PER_COLUMN
)
RUNNING_STATS_UPDATE = Operation.of(running_stats_update_reference, _SOURCE, *(np.float32,) * 4)
RUNNING_MOMENTS = Operation.of(running_moments_reference, _SOURCE, np.float32)
BATCH_NORMALIZE = Operation.of(batch_normalize_reference, _SOURCE, *_PLANES)
PLANE_PRODUCTS = Operation.of(plane_products_reference, _SOURCE, *_PLANES, group=TEAM_PER_ROW)
BATCH_NORMALIZE_GRADIENT = Operation.of(
    batch_normalize_gradient_reference, _SOURCE, *_PLANES, np.float32
)
