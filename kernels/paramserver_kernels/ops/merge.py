"""What vertices of a graph do between layers: combine equal arrays, copy parts, compare rows."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from typing import Any, Literal, get_args

import numpy as np

from paramserver_kernels.engine.checks import check_floats, check_same, check_whole
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Elements that are worth a work-item."""

MAX_OPERANDS = 8
"""The most arrays that are combined at once."""

Combination = Literal["add", "multiply", "average", "max"]

_MULTIPLY, _MAX = 1, 2
_KINDS: dict[str, int] = {"add": 0, "multiply": _MULTIPLY, "average": 0, "max": _MAX}
"""The kernel's kinds: MULTIPLY and MAX in vertices.cl, and else a sum."""


def combine(engine: Engine, kind: Combination, arrays: Sequence[Array], out: Array) -> None:
    """Combine 2 to 8 arrays of one size element by element; `out` may be one of them."""
    size = check_whole("combine", out, *arrays)
    eight, numbers = _combined(kind, arrays)
    engine.run(COMBINE, (*eight, out), numbers, items=size, grain=GRAIN)


def combine_gradient(
    engine: Engine,
    kind: Combination,
    delta: Array,
    arrays: Sequence[Array],
    by: int,
    out: Array,
) -> None:
    """Compute the gradient of `combine` by `arrays[by]`; `out` may be delta.

    Of equal elements that are the largest, the first has the whole gradient of "max".
    """
    size = check_whole("combine_gradient", delta, out, *arrays)
    eight, numbers = _combined(kind, arrays)
    if not 0 <= by < len(arrays):
        raise KernelError(f"combine_gradient takes one of {len(arrays)} arrays, not number {by}")
    numbers = (*numbers, by)
    engine.run(COMBINE_GRADIENT, (*eight, delta, out), numbers, items=size, grain=GRAIN)


def _combined(
    kind: Combination, arrays: Sequence[Array]
) -> tuple[tuple[Array | None, ...], tuple[float, ...]]:
    """Return the kernels' eight arrays, and kind, count and scale."""
    if kind not in get_args(Combination):
        raise KernelError(
            f"unknown combination {kind!r}: use one of {', '.join(get_args(Combination))}"
        )
    count = len(arrays)
    if not 2 <= count <= MAX_OPERANDS:
        raise KernelError(f"{kind!r} combines 2 to {MAX_OPERANDS} arrays, not {count}")
    scale = 1 / count if kind == "average" else 1.0
    return (*arrays, *(None,) * (MAX_OPERANDS - count)), (_KINDS[kind], count, scale)


def copy_columns(engine: Engine, source: Array, out: Array, at: int) -> None:
    """Copy columns between matrices [R,A] and [R,W]: all of the narrower one.

    `at` is their first column in the wider one, whose other columns are not touched.
    """
    what = "copy_columns"
    if not len(source.shape) == len(out.shape) == 2 or source.shape[0] != out.shape[0]:
        raise KernelError(
            f"{what} takes matrices with as many rows, got {list(source.shape)} and "
            f"{list(out.shape)}"
        )
    check_floats(what, source, out)
    rows, given = source.shape
    taken = out.shape[1]
    columns, widest = min(given, taken), max(given, taken)
    if not 0 <= at <= widest - columns:
        raise KernelError(f"{what}: {columns} columns from {at} on leave a matrix of {widest}")
    places = (given, at, taken, 0) if given > taken else (given, 0, taken, at)
    numbers = (columns, *places)
    engine.run(COPY_COLUMNS, (source, out), numbers, items=rows * columns, grain=GRAIN)


def transpose(engine: Engine, x: Array, out: Array) -> None:
    """Transpose each matrix of x[B,R,C] into out[B,C,R], which is not x."""
    if len(x.shape) != 3:
        raise KernelError(f"transpose takes [B,R,C], got {list(x.shape)}")
    batch, rows, columns = x.shape
    check_same("transpose", (out, (batch, columns, rows)))
    check_floats("transpose", x, out)
    engine.run(TRANSPOSE, (x, out), (rows, columns), items=x.size, grain=GRAIN)


def l2_normalize(engine: Engine, x: Array, out: Array) -> None:
    """Divide each row of x[B,F] by its L2 norm; a row of zeros stays. `out` may be x."""
    rows, columns = _check_rows("l2_normalize", x, out)
    grain = max(1, GRAIN // columns)
    engine.run(UNIT_ROWS, (x, out), (columns,), items=rows, grain=grain)


def l2_normalize_gradient(engine: Engine, delta: Array, x: Array, out: Array) -> None:
    """Compute the gradient of `l2_normalize` by x, 0 for a row of zeros; `out` may be delta."""
    rows, columns = _check_rows("l2_normalize_gradient", x, delta, out)
    grain, numbers = max(1, GRAIN // columns), (columns,)
    engine.run(UNIT_ROWS_GRADIENT, (delta, x, out), numbers, items=rows, grain=grain)


def distance(engine: Engine, a: Array, b: Array, out: Array) -> None:
    """Compute the L2 distance of each row of a[B,F] from that of b[B,F], into out[B,1]."""
    rows, columns = _check_rows("distance", a, b)
    check_same("distance", (out, (rows, 1)))
    check_floats("distance", out)
    grain = max(1, GRAIN // columns)
    engine.run(ROW_DISTANCES, (a, b, out), (columns,), items=rows, grain=grain)


def distance_gradient(engine: Engine, delta: Array, a: Array, b: Array, out: Array) -> None:
    """Compute the gradient of `distance` by a, from delta[B,1]; 0 where the rows are equal.

    For the gradient by b exchange a and b.
    """
    rows, columns = _check_rows("distance_gradient", a, b, out)
    check_same("distance_gradient", (delta, (rows, 1)))
    check_floats("distance_gradient", delta)
    grain, numbers = max(1, GRAIN // columns), (columns,)
    engine.run(ROW_DISTANCES_GRADIENT, (delta, a, b, out), numbers, items=rows, grain=grain)


def _check_rows(what: str, x: Array, *others: Array) -> tuple[int, int]:
    """Return (B, F) of x[B,F]."""
    if len(x.shape) != 2 or 0 in x.shape:
        raise KernelError(f"{what} takes a matrix with rows, got {list(x.shape)}")
    check_same(what, *((other, x.shape) for other in others))
    check_floats(what, x, *others)
    rows, columns = x.shape
    return rows, columns


def combine_reference(*arguments: Any) -> None:
    """Combine the first `count` of eight arrays."""
    *eight, out, kind, count, scale = arguments
    by = {_MULTIPLY: np.multiply, _MAX: np.maximum}.get(kind, np.add)
    flat = [array.reshape(-1) for array in eight[:count]]
    out.reshape(-1)[...] = reduce(by, flat) * out.dtype.type(scale)


def combine_gradient_reference(*arguments: Any) -> None:
    """Compute the gradient by one of eight arrays."""
    *eight, delta, out, kind, count, scale, by = arguments
    flat = [array.reshape(-1) for array in eight[:count]]
    factor = np.full(delta.size, scale, delta.dtype)
    for i, other in enumerate(flat):
        if kind == _MULTIPLY and i != by:
            factor *= other
        elif kind == _MAX and i != by:
            factor[other >= flat[by] if i < by else other > flat[by]] = 0
    out.reshape(-1)[...] = delta.reshape(-1) * factor


def copy_columns_reference(
    source: np.ndarray,
    out: np.ndarray,
    columns: int,
    given: int,
    first: int,
    taken: int,
    at: int,
) -> None:
    """Copy columns."""
    out[:, at : at + columns] = source[:, first : first + columns]


def transpose_reference(x: np.ndarray, out: np.ndarray, rows: int, columns: int) -> None:
    """Transpose matrices."""
    out[...] = x.transpose(0, 2, 1)


def _inverse_lengths(x: np.ndarray) -> np.ndarray:
    """Return 1 / length of each row, and 0 for a row of zeros."""
    squares = np.square(x).sum(axis=1, keepdims=True)
    with np.errstate(divide="ignore"):
        return np.where(squares == 0, 0, 1 / np.sqrt(squares))


def unit_rows_reference(x: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Divide rows by their length."""
    np.multiply(x, _inverse_lengths(x), out=out)


def unit_rows_gradient_reference(
    delta: np.ndarray, x: np.ndarray, out: np.ndarray, columns: int
) -> None:
    """Take from delta what lies along x, and divide by the length."""
    inverse = _inverse_lengths(x)
    unit = x * inverse
    along = (delta * unit).sum(axis=1, keepdims=True)
    out[...] = (delta - unit * along) * inverse


def row_distances_reference(a: np.ndarray, b: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Compute the distances of rows."""
    np.sqrt(np.square(a - b).sum(axis=1, keepdims=True), out=out)


def row_distances_gradient_reference(
    delta: np.ndarray,
    a: np.ndarray,
    b: np.ndarray,
    out: np.ndarray,
    columns: int,
) -> None:
    """Multiply delta by the unit vector from b to a."""
    away = a - b
    out[...] = away * (delta * _inverse_lengths(away))


_SOURCE = "vertices.cl"
_COMBINED = (np.int32, np.int32, np.float32)  # kind, count, scale
_COLUMNS = (np.uint64,) * 5
COMBINE = Operation("combine", _SOURCE, MAX_OPERANDS + 1, _COMBINED, combine_reference)
COMBINE_GRADIENT = Operation(
    "combine_gradient",
    _SOURCE,
    MAX_OPERANDS + 2,
    (*_COMBINED, np.int32),
    combine_gradient_reference,
)
COPY_COLUMNS = Operation("copy_columns", _SOURCE, 2, _COLUMNS, copy_columns_reference)
TRANSPOSE = Operation("transpose", _SOURCE, 2, (np.uint64, np.uint64), transpose_reference)
UNIT_ROWS = Operation("unit_rows", _SOURCE, 2, (np.int32,), unit_rows_reference)
UNIT_ROWS_GRADIENT = Operation(
    "unit_rows_gradient", _SOURCE, 3, (np.int32,), unit_rows_gradient_reference
)
ROW_DISTANCES = Operation("row_distances", _SOURCE, 3, (np.int32,), row_distances_reference)
ROW_DISTANCES_GRADIENT = Operation(
    "row_distances_gradient", _SOURCE, 4, (np.int32,), row_distances_gradient_reference
)
