"""Grouped and depthwise 2-D convolution: each filter reads only its group's input channels.

Sources: Krizhevsky et al. 2012, "ImageNet classification with deep convolutional neural networks";
Howard et al. 2017, "MobileNets". Shapes are PyTorch's: x[B,C,H,W], weights[F,C/groups,h,w] and
out[B,F,OH,OW]. The number of groups follows from them. No arrays may overlap.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_arrays, check_float32, check_shapes
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation
from paramserver_kernels.engine.window import SlidingWindow
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum multiply-adds per work-item on a CPU (the grain size)."""


def grouped_convolve(
    engine: Engine, x: Array, weights: Array, bias: Array, out: Array, window: SlidingWindow
) -> None:
    """Compute the convolution of `x` plus `bias[F]`."""
    check_arrays("grouped_convolve", (bias, weights.shape[:1]))
    _run(engine, FORWARD, (x, weights, bias, out), (x, weights, out), window)


def grouped_convolve_backward_data(
    engine: Engine, grad_output: Array, weights: Array, out: Array, window: SlidingWindow
) -> None:
    """Compute the gradient with respect to the input into out[B,C,H,W]."""
    _run(engine, BACKWARD_DATA, (grad_output, weights, out), (out, weights, grad_output), window)


def grouped_convolve_backward_filter(
    engine: Engine, x: Array, grad_output: Array, out: Array, window: SlidingWindow
) -> None:
    """Compute the gradient with respect to the weights into `out`, in a fixed order."""
    _run(engine, BACKWARD_FILTER, (x, grad_output, out), (x, out, grad_output), window)


def _run(
    engine: Engine,
    operation: Operation,
    arrays: tuple[Array, ...],
    roles: tuple[Array, Array, Array],
    window: SlidingWindow,
) -> None:
    """Validate the shapes of a grouped convolution, and enqueue one of its passes.

    `arrays` are the kernel's arguments, of which it writes the last. `roles` are the three arrays that
    have the shapes of the forward pass's input, weights and output, in that order.
    """
    x, weights, y = roles
    check_float32(operation.name, *roles)
    valid = len(x.shape) == len(weights.shape) == 4 and 0 not in (*x.shape, *weights.shape)
    if (
        not valid
        or x.shape[1] % weights.shape[1]
        or weights.shape[0] % (x.shape[1] // weights.shape[1])
    ):
        raise KernelError(
            f"{operation.name}: expected x[B,C,H,W] and weights[F,C/groups,h,w] with F a multiple "
            f"of the groups, got {list(x.shape)} and {list(weights.shape)}"
        )
    batch, channels, height, width = x.shape
    filters, per_group = weights.shape[:2]
    groups = channels // per_group
    output_size = window.output_size((height, width))
    check_shapes(
        operation.name,
        (weights, (filters, per_group, *window.size)),
        (y, (batch, filters, *output_size)),
    )
    sizes = (batch, groups, per_group, filters // groups, height, width, *output_size)
    scalars = (*sizes, *window.size, *window.stride, *window.padding, *window.dilation)
    items = arrays[-1].size
    work = y.size * per_group * window.taps
    if engine.info.type == "cpu" and operation is not BACKWARD_FILTER:
        items //= arrays[-1].shape[3]  # a CPU computes a whole row with vector instructions
    engine.run(operation, arrays, scalars, items=items, grain=-(-GRAIN * items // work), work=work)


def _taps(geometry: tuple[int, ...]) -> Iterator[tuple[Any, Any, Any]]:
    """Yield three NumPy indices for each filter tap (position within the kernel).

    They select the tap's weights, the input elements that the tap reads, and the output elements to
    which it contributes.
    """
    planes, outputs, sizes, *rest = zip(geometry[4::2], geometry[5::2], strict=True)
    for tap in np.ndindex(sizes):
        inputs = []
        results = []
        for index, side, count, stride, pad, dilation in zip(
            tap, planes, outputs, *rest, strict=True
        ):
            shift = index * dilation - pad
            low = max(-(shift // stride), 0)
            high = min(count, -((shift - side) // stride))
            start = low * stride + shift
            length = max(high - low, 0)
            inputs.append(slice(start, start + length * stride, stride))
            results.append(slice(low, low + length))
        yield (..., *tap), (..., *inputs), (..., *results)


def _by_group(
    x: np.ndarray, weights: np.ndarray, y: np.ndarray, geometry: tuple[int, ...]
) -> list[np.ndarray]:
    """Return views of a convolution's input, weights and output that have an axis for the groups."""
    return [
        array.reshape(*array.shape[:axis], geometry[1], -1, *array.shape[axis + 1 :])
        for array, axis in ((x, 1), (weights, 0), (y, 1))
    ]


def grouped_convolve_reference(
    x: np.ndarray, weights: np.ndarray, bias: np.ndarray, out: np.ndarray, *geometry: int
) -> None:
    """Compute the convolution by adding the contribution of one kernel position at a time."""
    out[...] = bias[:, None, None]
    x, weights, out = _by_group(x, weights, out, geometry)
    for tap, inputs, outputs in _taps(geometry):
        out[outputs] += np.einsum("bgcyx,gfc->bgfyx", x[inputs], weights[tap])


def grouped_convolve_backward_data_reference(
    grad_output: np.ndarray, weights: np.ndarray, out: np.ndarray, *geometry: int
) -> None:
    """Compute the input gradient by adding the contribution of one kernel position at a time."""
    out[...] = 0
    out, weights, grad = _by_group(out, weights, grad_output, geometry)
    for tap, inputs, outputs in _taps(geometry):
        out[inputs] += np.einsum("bgfyx,gfc->bgcyx", grad[outputs], weights[tap])


def grouped_convolve_backward_filter_reference(
    x: np.ndarray, grad_output: np.ndarray, out: np.ndarray, *geometry: int
) -> None:
    """Compute the weight gradient, one kernel position at a time."""
    x, out, grad = _by_group(x, out, grad_output, geometry)
    for tap, inputs, outputs in _taps(geometry):
        out[tap] = np.einsum("bgfyx,bgcyx->gfc", grad[outputs], x[inputs])


_SOURCE = "grouped_convolution.cl"
_GEOMETRY = (np.int32,) * 16
FORWARD = Operation.of(grouped_convolve_reference, _SOURCE, *_GEOMETRY)
BACKWARD_DATA = Operation.of(grouped_convolve_backward_data_reference, _SOURCE, *_GEOMETRY)
BACKWARD_FILTER = Operation.of(
    grouped_convolve_backward_filter_reference, _SOURCE, *_GEOMETRY, group=TEAM_PER_ROW
)
