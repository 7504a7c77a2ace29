"""2-D max pooling and average pooling.

Sources: LeCun et al. 1998, "Gradient-based learning applied to document recognition"; Lin et al. 2013,
"Network in network" (global pooling, whose window is as large as the input).
"""

from collections.abc import Iterator, Sequence
from typing import Literal

import numpy as np

from paramserver_kernels.engine.activations import ACTIVATIONS_BY_CODE, get_activation
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_float32, check_shapes
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation
from paramserver_kernels.engine.window import Pair, SlidingWindow
from paramserver_kernels.errors import KernelError

Pooling = Literal["max", "mean"]


def pool(
    engine: Engine,
    kind: Pooling,
    x: Array,
    out: Array,
    window: SlidingWindow,
    *,
    extra: Pair = (0, 0),
) -> None:
    """Apply 2-D pooling.

    Args:
        engine: The engine to run on.
        kind: "max", which propagates NaN, or "mean", which excludes the padding from the average.
        x: [B,C,H,W].
        out: [B,C,OH,OW].
        window: The pooling window. It must have no dilation, and padding of at most half its size.
        extra: Further padding at the bottom and on the right, as `SlidingWindow.same` returns it.
    """
    operation = {"max": MAX_POOL, "mean": MEAN_POOL}[kind]
    _run(engine, operation, (x, out), _geometry(x, out, window, extra), x)


def pool_gradient(
    engine: Engine,
    kind: Pooling,
    grad_output: Array,
    x: Array,
    out: Array,
    window: SlidingWindow,
    *,
    extra: Pair = (0, 0),
    derivative: str = "identity",
) -> None:
    """Compute the gradient of `pool` with respect to its input.

    Args:
        engine: The engine to run on.
        kind: As in the forward pass. For "max", ties go to the first element of the window.
        grad_output: [B,C,OH,OW].
        x: [B,C,H,W], the forward input.
        out: [B,C,H,W]; receives the gradient.
        window: As in the forward pass.
        extra: As in the forward pass.
        derivative: The activation that produced `x`; its derivative is fused into the result.
    """
    check_shapes("pool_gradient", (out, x.shape))
    operation = {"max": MAX_POOL_GRADIENT, "mean": MEAN_POOL_GRADIENT}[kind]
    scalars = (*_geometry(x, grad_output, window, extra), get_activation(derivative).code)
    _run(engine, operation, (grad_output, x, out), scalars, x)


def _geometry(x: Array, pooled: Array, window: SlidingWindow, extra: Pair) -> tuple[int, ...]:
    if len(x.shape) != 4:
        raise KernelError(f"pooling: expected shape [B,C,H,W], got {list(x.shape)}")
    if window.dilation != (1, 1) or any(
        2 * pad > size or not 0 <= more < size - pad
        for pad, more, size in zip(window.padding, extra, window.size, strict=True)
    ):
        raise KernelError(
            f"pooling: expected no dilation and padding of at most half the window, got {window}"
        )
    h, w = x.shape[2:]
    output_size = window.output_size((h + extra[0], w + extra[1]))
    check_shapes("pooling", (pooled, (*x.shape[:2], *output_size)))
    check_float32("pooling", x, pooled)
    return (h, w, *output_size, *window.size, *window.stride, *window.padding)


def _run(
    engine: Engine, operation: Operation, arrays: Sequence[Array], scalars: Sequence[int], x: Array
) -> None:
    """Enqueue a pooling kernel, with one item for each feature map of the input `x`."""
    batch, channels, height, width = x.shape
    grain = max(1, 4096 // max(1, height * width))
    engine.run(operation, arrays, scalars, items=batch * channels, grain=grain)


def _windows(geometry: tuple[int, ...]) -> Iterator[tuple[int, int, slice, slice]]:
    """Yield each output position with the input rows and columns that its window covers."""
    h, w, oh, ow, window_y, window_x, stride_y, stride_x, pad_y, pad_x = geometry
    for oy in range(oh):
        for ox in range(ow):
            top = oy * stride_y - pad_y
            left = ox * stride_x - pad_x
            rows = slice(max(top, 0), min(top + window_y, h))
            yield oy, ox, rows, slice(max(left, 0), min(left + window_x, w))


def max_pool_reference(x: np.ndarray, out: np.ndarray, *geometry: int) -> None:
    """Compute the maximum of each window."""
    for oy, ox, rows, columns in _windows(geometry):
        np.max(x[:, :, rows, columns], axis=(2, 3), out=out[:, :, oy, ox])


def max_pool_gradient_reference(
    grad_output: np.ndarray, x: np.ndarray, out: np.ndarray, *scalars: int
) -> None:
    """Route each window's gradient to its first maximum."""
    *geometry, derivative = scalars
    out[...] = 0
    for oy, ox, rows, columns in _windows(tuple(geometry)):
        part = x[:, :, rows, columns]
        flat = part.reshape(*part.shape[:2], -1)
        is_best = flat == flat.max(axis=2, keepdims=True)
        first = is_best & (np.cumsum(is_best, axis=2) == 1)
        grad = first.reshape(part.shape) * grad_output[:, :, oy, ox, None, None]
        out[:, :, rows, columns] += grad.astype(out.dtype)
    ACTIVATIONS_BY_CODE[derivative].backward(out, x)


def mean_pool_reference(x: np.ndarray, out: np.ndarray, *geometry: int) -> None:
    """Compute the mean of each window."""
    for oy, ox, rows, columns in _windows(geometry):
        np.mean(x[:, :, rows, columns], axis=(2, 3), out=out[:, :, oy, ox])


def mean_pool_gradient_reference(
    grad_output: np.ndarray, x: np.ndarray, out: np.ndarray, *scalars: int
) -> None:
    """Divide each window's gradient among its elements."""
    *geometry, derivative = scalars
    out[...] = 0
    for oy, ox, rows, columns in _windows(tuple(geometry)):
        part = out[:, :, rows, columns]
        part += grad_output[:, :, oy, ox, None, None] / (part.shape[2] * part.shape[3])
    ACTIVATIONS_BY_CODE[derivative].backward(out, x)


_GEOMETRY = (np.int32,) * 10
MAX_POOL = Operation.of(max_pool_reference, "pooling.cl", *_GEOMETRY, group=TEAM_PER_ROW)
MAX_POOL_GRADIENT = Operation.of(
    max_pool_gradient_reference, "pooling.cl", *_GEOMETRY, np.int32, group=TEAM_PER_ROW
)
MEAN_POOL = Operation.of(mean_pool_reference, "pooling.cl", *_GEOMETRY, group=TEAM_PER_ROW)
MEAN_POOL_GRADIENT = Operation.of(
    mean_pool_gradient_reference, "pooling.cl", *_GEOMETRY, np.int32, group=TEAM_PER_ROW
)
