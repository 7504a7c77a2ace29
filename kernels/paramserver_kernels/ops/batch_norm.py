"""Batch normalization, of matrices [B,C] and of images [B,C,H,W].

Source: Ioffe and Szegedy 2015, "Batch normalization: accelerating deep network training by reducing
internal covariate shift".

Every sum's order depends on shapes alone. `moments` keeps mean and 1 / deviation for the gradients.

The running mean and variance that inference uses are part of a model: `running[2,C]`, which begins as
zeros and ones. Training reads them only, and `running_stats_update` says how they change.
"""

from __future__ import annotations

import math

import numpy as np

from paramserver_kernels.engine.checks import check_floats, check_same
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.reductions import column_sum

GRAIN = 4096
"""Elements that are worth a work-item."""

EPSILON = 1e-5
"""Added to a variance, so that a constant input does not divide by zero."""


def batch_norm(
    engine: Engine,
    x: Array,
    gain: Array,
    bias: Array,
    out: Array,
    moments: Array,
    sums: Array,
    *,
    epsilon: float = EPSILON,
) -> None:
    """Normalize each channel of x, [B,C] or [B,C,H,W], by its own mean and variance: for training.

    `gain[C]`, `bias[C]`; `moments[2,C]` is written; `sums[2,B,C]` is scratch, empty for a matrix. `out`
    may be x, unless the gradient is wanted.
    """
    what = "batch_norm"
    batch, channels, size = _check_planes(what, x, gain, moments, sums)
    check_same(what, (bias, (channels,)), (out, x.shape))
    check_floats(what, bias, out)
    planes, count, geometry = batch * channels, batch * size, (channels, size)
    grain, across = max(1, GRAIN // size), max(16, GRAIN // batch)
    if size == 1:
        engine.run(COLUMN_MOMENTS, (x, moments), (batch, epsilon), items=channels, grain=across)
    else:
        engine.run(PLANE_SUMS, (x, sums), (size,), items=planes, grain=grain)
        engine.run(CHANNEL_MEANS, (sums, moments), (batch, count), items=channels, grain=across)
        engine.run(PLANE_SQUARES, (x, moments, sums), geometry, items=planes, grain=grain)
        numbers = (batch, count, epsilon)
        engine.run(CHANNEL_DEVIATIONS, (sums, moments), numbers, items=channels, grain=across)
    _normalize(engine, x, gain, bias, moments, out, geometry)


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
    """Compute the change of the running moments by a minibatch, times its examples: (old - new) B.

    Mean and unbiased variance move by the share `momentum` towards the minibatch's. So the mean over
    all examples of a step moves them by all of its minibatches.

    Args:
        engine: where to compute.
        running: float32[2,C], which is not changed.
        moments: from `batch_norm`.
        out: float32[2,C].
        shape: the shape of `batch_norm`'s x.
        momentum: the share, 0 to 1.
        epsilon: `batch_norm`'s.
    """
    what = "running_stats_update"
    examples, channels, *extent = shape
    count = examples * math.prod(extent)
    check_same(what, *((array, (2, channels)) for array in (running, moments, out)))
    check_floats(what, running, moments, out)
    numbers = (momentum * examples, count / max(count - 1, 1), epsilon)
    arrays = (running, moments, out)
    engine.run(RUNNING_GRADIENT, arrays, numbers, items=channels, grain=GRAIN)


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
    """Normalize each channel of x, [B,C] or [B,C,H,W], by the running moments; `out` may be x."""
    what = "batch_norm_inference"
    _, channels, size = _check_planes(what, x, gain, moments, None)
    check_same(what, (bias, (channels,)), (running, (2, channels)), (out, x.shape))
    check_floats(what, bias, running, out)
    engine.run(RUNNING_MOMENTS, (running, moments), (epsilon,), items=channels, grain=GRAIN)
    _normalize(engine, x, gain, bias, moments, out, (channels, size))


def batch_norm_gradient(
    engine: Engine,
    delta: Array,
    x: Array,
    gain: Array,
    moments: Array,
    sums: Array,
    out: Array,
    by_gain: Array,
    by_bias: Array,
) -> None:
    """Compute the gradients of `batch_norm` by x into `out`, which may be delta, by gain and bias.

    `moments` is `batch_norm`'s; `sums` is scratch again.
    """
    what = "batch_norm_gradient"
    batch, channels, size = _check_planes(what, x, gain, moments, sums)
    check_same(what, (delta, x.shape), (out, x.shape))
    check_same(what, (by_gain, (channels,)), (by_bias, (channels,)))
    check_floats(what, delta, out, by_gain, by_bias)
    planes, geometry = batch * channels, (channels, size)
    if size == 1:
        across = max(16, GRAIN // batch)
        columns = (delta, x, moments, by_gain, by_bias)
        engine.run(COLUMN_PRODUCTS, columns, (batch,), items=channels, grain=across)
    else:
        arrays, grain = (delta, x, moments, sums), max(1, GRAIN // size)
        engine.run(PLANE_PRODUCTS, arrays, geometry, items=planes, grain=grain)
        column_sum(engine, sums.view(0, (batch, channels)), by_bias)
        column_sum(engine, sums.view(planes, (batch, channels)), by_gain)
    back = (delta, x, gain, moments, by_gain, by_bias, out)
    numbers = (*geometry, batch * size)
    engine.run(BATCH_NORMALIZE_GRADIENT, back, numbers, items=x.size, grain=GRAIN)


def _normalize(
    engine: Engine,
    x: Array,
    gain: Array,
    bias: Array,
    moments: Array,
    out: Array,
    geometry: tuple[int, int],
) -> None:
    arrays = (x, gain, bias, moments, out)
    engine.run(BATCH_NORMALIZE, arrays, geometry, items=x.size, grain=GRAIN)


def _check_planes(
    what: str, x: Array, gain: Array, moments: Array, sums: Array | None
) -> tuple[int, int, int]:
    """Return (B, C, elements of a plane) of x."""
    if len(x.shape) not in (2, 4) or 0 in x.shape:
        raise KernelError(f"{what} takes [B,C] or [B,C,H,W], got {list(x.shape)}")
    batch, channels, *extent = x.shape
    check_same(what, (gain, (channels,)), (moments, (2, channels)))
    check_floats(what, x, gain, moments)
    if sums is not None and math.prod(extent) > 1:
        check_same(f"{what}'s workspace", (sums, (2, batch, channels)))
        check_floats(what, sums)
    return batch, channels, math.prod(extent)


def column_moments_reference(x: np.ndarray, moments: np.ndarray, rows: int, epsilon: float) -> None:
    """Compute a matrix's moments by columns, from the first row to the last."""
    rows_of = x.reshape(rows, -1)
    moments[0] = np.add.reduce(rows_of, axis=0) / rows
    squares = np.add.reduce(np.square(rows_of - moments[0]), axis=0)
    moments[1] = 1 / np.sqrt(squares / rows + x.dtype.type(epsilon))


def column_products_reference(
    delta: np.ndarray,
    x: np.ndarray,
    moments: np.ndarray,
    by_gain: np.ndarray,
    by_bias: np.ndarray,
    rows: int,
) -> None:
    """Sum delta, and delta times the normalized input, from the first row to the last."""
    mean, inverse = moments
    given = delta.reshape(rows, -1)
    np.add.reduce(given * ((x.reshape(given.shape) - mean) * inverse), axis=0, out=by_gain)
    np.add.reduce(given, axis=0, out=by_bias)


def plane_sums_reference(x: np.ndarray, sums: np.ndarray, size: int) -> None:
    """Sum planes."""
    sums[0] = x.reshape(*x.shape[:2], size).sum(axis=2)


def channel_means_reference(sums: np.ndarray, moments: np.ndarray, rows: int, count: float) -> None:
    """Compute channels' means from the sums of planes, the first of sums[2,B,C]."""
    moments[0] = np.add.reduce(sums[0], axis=0) / count


def plane_squares_reference(
    x: np.ndarray, moments: np.ndarray, sums: np.ndarray, channels: int, size: int
) -> None:
    """Sum the squared differences from channels' means over planes."""
    centred = x.reshape(-1, channels, size) - moments[0, :, None]
    sums[0] = np.square(centred).sum(axis=2)


def channel_deviations_reference(
    sums: np.ndarray, moments: np.ndarray, rows: int, count: float, epsilon: float
) -> None:
    """Compute channels' 1 / deviation."""
    squares = np.add.reduce(sums[0], axis=0)
    moments[1] = 1 / np.sqrt(squares / count + sums.dtype.type(epsilon))


def running_gradient_reference(
    running: np.ndarray,
    moments: np.ndarray,
    out: np.ndarray,
    scale: float,
    unbiased: float,
    epsilon: float,
) -> None:
    """Compute what is to be subtracted from the running moments."""
    variance = np.maximum(moments[1] ** -2 - moments.dtype.type(epsilon), 0)
    found = np.stack((moments[0], variance * moments.dtype.type(unbiased)))
    np.multiply(running - found, moments.dtype.type(scale), out=out)


def running_moments_reference(running: np.ndarray, moments: np.ndarray, epsilon: float) -> None:
    """Compute mean and 1 / deviation from the running moments."""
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
    """Normalize channels."""
    mean, inverse = moments[..., None]
    found = (x.reshape(-1, channels, size) - mean) * (inverse * gain[:, None]) + bias[:, None]
    out[...] = found.reshape(out.shape)


def plane_products_reference(
    delta: np.ndarray,
    x: np.ndarray,
    moments: np.ndarray,
    sums: np.ndarray,
    channels: int,
    size: int,
) -> None:
    """Sum over planes delta, and delta times the normalized input."""
    mean, inverse = moments[..., None]
    given = delta.reshape(-1, channels, size)
    sums[0] = given.sum(axis=2)
    sums[1] = (given * ((x.reshape(given.shape) - mean) * inverse)).sum(axis=2)


def batch_normalize_gradient_reference(
    delta: np.ndarray,
    x: np.ndarray,
    gain: np.ndarray,
    moments: np.ndarray,
    by_gain: np.ndarray,
    by_bias: np.ndarray,
    out: np.ndarray,
    channels: int,
    size: int,
    count: float,
) -> None:
    """Compute the gradient by the input."""
    mean, inverse = moments[..., None]
    given = delta.reshape(-1, channels, size)
    normal = (x.reshape(given.shape) - mean) * inverse
    slope, drift = by_gain[:, None] / count, by_bias[:, None] / count
    found = gain[:, None] * inverse * (given - drift - normal * slope)
    out[...] = found.reshape(out.shape)


_SOURCE = "normalize.cl"
_PLANES = (np.uint64, np.uint64)  # channels, elements of a plane
COLUMN_MOMENTS = Operation(
    "column_moments", _SOURCE, 2, (np.int32, np.float32), column_moments_reference
)
COLUMN_PRODUCTS = Operation("column_products", _SOURCE, 5, (np.int32,), column_products_reference)
PLANE_SUMS = Operation("plane_sums", _SOURCE, 2, (np.int32,), plane_sums_reference)
CHANNEL_MEANS = Operation(
    "channel_means", _SOURCE, 2, (np.int32, np.float32), channel_means_reference
)
PLANE_SQUARES = Operation("plane_squares", _SOURCE, 3, _PLANES, plane_squares_reference)
CHANNEL_DEVIATIONS = Operation(
    "channel_deviations",
    _SOURCE,
    2,
    (np.int32, np.float32, np.float32),
    channel_deviations_reference,
)
RUNNING_GRADIENT = Operation(
    "running_gradient", _SOURCE, 3, (np.float32,) * 3, running_gradient_reference
)
RUNNING_MOMENTS = Operation("running_moments", _SOURCE, 2, (np.float32,), running_moments_reference)
BATCH_NORMALIZE = Operation("batch_normalize", _SOURCE, 5, _PLANES, batch_normalize_reference)
PLANE_PRODUCTS = Operation("plane_products", _SOURCE, 4, _PLANES, plane_products_reference)
BATCH_NORMALIZE_GRADIENT = Operation(
    "batch_normalize_gradient",
    _SOURCE,
    7,
    (*_PLANES, np.float32),
    batch_normalize_gradient_reference,
)
