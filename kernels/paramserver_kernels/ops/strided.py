"""Operations that copy from or to a strided view of an array.

Layers use them to permute, flip, pad and repeat elements. A `View` selects elements in the same way as
NumPy's `as_strided`. The backward pass of `gather` is `scatter`, and vice versa.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_float32
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""
COPIED_AXES = 6
"""The maximum number of axes that the kernel in strided.cl copies along."""
SUMMED_AXES = 3
"""The maximum number of axes that the kernel in strided.cl sums over."""


@dataclass(frozen=True, slots=True)
class View:
    """A strided view of a flat array. The element at index i is `array[offset + dot(i, strides)]`.

    Attributes:
        shape: The size of each axis.
        strides: In elements. A negative stride reverses an axis, and 0 repeats an element. No
            element may be selected twice in any other way.
        offset: The position in the flat array of the view's first element.
    """

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int = 0

    def batched(self, rows: int, row_size: int) -> View:
        """Return a view with a leading batch axis, which applies this view to each example.

        The array holds `rows` examples, which start `row_size` elements apart.
        """
        return View((rows, *self.shape), (row_size, *self.strides), self.offset)


def contiguous_strides(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the strides of a C-contiguous array, in elements."""
    return tuple(math.prod(shape[axis + 1 :]) for axis in range(len(shape)))


def gather(engine: Engine, base: Array, view: View, out: Array) -> None:
    """Copy a view of `base` into `out`, which has the view's size and must not overlap `base`."""
    axes = _axes("gather", base, view, out)
    _copy(engine, (base, out), (view.offset, 0), axes, [])


def scatter(engine: Engine, values: Array, view: View, base: Array) -> None:
    """Write `values` to the elements of `base` that `view` selects, and leave the others unchanged.

    `values` must have the view's size. Values that go to the same element are summed, in a fixed order.
    """
    axes = [_Axis(size, dense, of) for size, of, dense in _axes("scatter", base, view, values)]
    copied = [axis for axis in axes if axis.target]
    summed = [axis for axis in axes if not axis.target]
    _copy(engine, (values, base), (0, view.offset), copied, summed)


class _Axis(NamedTuple):
    size: int
    source: int
    target: int


def _axes(op_name: str, base: Array, view: View, dense: Array) -> list[_Axis]:
    """Validate a view, and return the size of each axis with its strides in `base` and in `dense`.

    Adjacent axes that are contiguous in both arrays are merged, and axes of size 1 are dropped.
    """
    check_float32(op_name, base, dense)
    reach = [(size - 1) * stride for size, stride in zip(view.shape, view.strides, strict=True)]
    low, high = (view.offset + sum(bound(one, 0) for one in reach) for bound in (min, max))
    if math.prod(view.shape) != dense.size or not dense.size or low < 0 or high >= base.size:
        raise KernelError(f"{op_name}: {view} does not select {dense.size} of {base.size} elements")
    if max(base.size, dense.size) >= 1 << 31:
        raise KernelError(f"{op_name}: arrays must have under 2^31 elements")
    axes: list[_Axis] = []
    for axis in map(_Axis, view.shape, view.strides, contiguous_strides(view.shape), strict=True):
        if axes and axes[-1].source == axis.size * axis.source:
            axes[-1] = axis._replace(size=axes[-1].size * axis.size)
        elif axis.size > 1:
            axes.append(axis)
    return axes


def _copy(
    engine: Engine,
    arrays: tuple[Array, Array],
    offsets: tuple[int, int],
    copied: list[_Axis],
    summed: list[_Axis],
) -> None:
    if len(copied) > COPIED_AXES or len(summed) > SUMMED_AXES:
        raise KernelError("strided copy: the view has too many axes")
    sizes, sources, targets = zip(*_padded(copied, COPIED_AXES), strict=True)
    counts, steps, _ = zip(*_padded(summed, SUMMED_AXES), strict=True)
    scalars = (*offsets, *sizes, *sources, *targets, *counts, *steps)
    grain = max(1, GRAIN // math.prod(counts))
    engine.run(STRIDED_COPY, arrays, scalars, items=math.prod(sizes), grain=grain)


def _padded(axes: list[_Axis], count: int) -> list[_Axis]:
    return [_Axis(1, 0, 0)] * (count - len(axes)) + axes


def strided_copy_reference(x: np.ndarray, out: np.ndarray, *scalars: int) -> None:
    """Copy a strided view of `x` to a strided view of `out`.

    `scalars` holds the offsets, sizes and strides of both views. The view of `x` has three extra axes,
    over which the values are summed.
    """

    def view(array: np.ndarray, offset: int, shape: tuple[int, ...], *strides: int) -> np.ndarray:
        in_bytes = [stride * array.itemsize for stride in strides]
        return np.lib.stride_tricks.as_strided(array.reshape(-1)[offset:], shape, in_bytes)

    sizes, sources, targets = (scalars[start : start + COPIED_AXES] for start in (2, 8, 14))
    counts = scalars[20:23]
    steps = scalars[23:]
    source = view(x, scalars[0], (*sizes, *counts), *sources, *steps)
    values = source[..., 0, 0, 0] if counts == (1, 1, 1) else source.sum(axis=(-3, -2, -1))
    view(out, scalars[1], sizes, *targets)[...] = values


_AXES = (np.int32,) * (3 * COPIED_AXES + 2 * SUMMED_AXES)  # their sizes and strides
STRIDED_COPY = Operation.of(strided_copy_reference, "strided.cl", np.uint64, np.uint64, *_AXES)
