"""Operations for merge and reshape layers: combine, concatenate, transpose, normalize, distance."""

from collections.abc import Sequence
from functools import reduce
from typing import Any, Literal, get_args

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_float32,
    check_matrix,
    check_same_size,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation, WorkGroup
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""
TILE = 16
"""The rows and columns that a GPU's work-group transposes. It must equal the size in merge.cl."""

MAX_OPERANDS = 8
"""Maximum number of arrays that `combine` accepts."""

Combination = Literal["add", "multiply", "average", "max"]

_MULTIPLY = 1
_MAX = 2
_KINDS: dict[str, int] = {"add": 0, "multiply": _MULTIPLY, "average": 0, "max": _MAX}
"""The kernel's code for each combination: MULTIPLY and MAX in merge.cl, and 0 for a sum."""


def combine(engine: Engine, kind: Combination, arrays: Sequence[Array], out: Array) -> None:
    """Add, multiply, average or take the maximum of 2 to 8 arrays of equal size, elementwise.

    `out` may alias one of the inputs.
    """
    size = check_same_size("combine", out, *arrays)
    operands, scalars = _combine_arguments(kind, arrays)
    engine.run(COMBINE, (*operands, out), scalars, items=size, grain=GRAIN)


def combine_gradient(
    engine: Engine,
    kind: Combination,
    grad_output: Array,
    arrays: Sequence[Array],
    index: int,
    out: Array,
) -> None:
    """Compute the gradient of `combine` with respect to one of its inputs.

    Args:
        engine: The engine to run on.
        kind: As in the forward pass. For "max", ties go to the first input.
        grad_output: The gradient of the output, which has the same size as each input.
        arrays: The forward inputs.
        index: Which input to differentiate with respect to.
        out: Receives the gradient; may alias `grad_output`.
    """
    size = check_same_size("combine_gradient", grad_output, out, *arrays)
    operands, scalars = _combine_arguments(kind, arrays)
    if not 0 <= index < len(arrays):
        raise KernelError(
            f"combine_gradient: index {index} is out of range for {len(arrays)} arrays"
        )
    scalars = (*scalars, index)
    engine.run(COMBINE_GRADIENT, (*operands, grad_output, out), scalars, items=size, grain=GRAIN)


def _combine_arguments(
    kind: Combination, arrays: Sequence[Array]
) -> tuple[tuple[Array | None, ...], tuple[float, ...]]:
    """Return `arrays` padded with None to `MAX_OPERANDS`, and the scalars (kind, count, scale)."""
    if kind not in get_args(Combination):
        raise KernelError(
            f"unknown combination {kind!r}: use one of {', '.join(get_args(Combination))}"
        )
    count = len(arrays)
    if not 2 <= count <= MAX_OPERANDS:
        raise KernelError(f"{kind!r} combines 2 to {MAX_OPERANDS} arrays, not {count}")
    scale = 1 / count if kind == "average" else 1.0
    return (*arrays, *(None,) * (MAX_OPERANDS - count)), (_KINDS[kind], count, scale)


def copy_columns(engine: Engine, source: Array, out: Array, offset: int) -> None:
    """Copy a narrow matrix into a column range of a wider one, or the reverse (concat and split).

    Args:
        engine: The engine to run on.
        source: [R,A].
        out: [R,W]; if it is the wider matrix, its other columns are left unchanged.
        offset: The first column of the range in the wider matrix.
    """
    op_name = "copy_columns"
    if not len(source.shape) == len(out.shape) == 2 or source.shape[0] != out.shape[0]:
        raise KernelError(
            f"{op_name}: expected matrices with equal row counts, got {list(source.shape)} and "
            f"{list(out.shape)}"
        )
    check_float32(op_name, source, out)
    rows, source_width = source.shape
    out_width = out.shape[1]
    columns = min(source_width, out_width)
    widest = max(source_width, out_width)
    if not 0 <= offset <= widest - columns:
        raise KernelError(f"{op_name}: {columns} columns at offset {offset} exceed width {widest}")
    source_offset, out_offset = (offset, 0) if source_width > out_width else (0, offset)
    scalars = (columns, source_width, source_offset, out_width, out_offset)
    engine.run(COPY_COLUMNS, (source, out), scalars, items=rows * columns, grain=GRAIN)


def transpose(engine: Engine, x: Array, out: Array) -> None:
    """Transpose each matrix of x[B,R,C] into out[B,C,R], which must not alias x."""
    if len(x.shape) != 3:
        raise KernelError(f"transpose: expected shape [B,R,C], got {list(x.shape)}")
    batch, rows, columns = x.shape
    check_arrays("transpose", (x, x.shape), (out, (batch, columns, rows)))
    tiles = x.shape[0] * -(-rows // TILE) * -(-columns // TILE)
    items = x.size if engine.info.type == "cpu" else tiles
    engine.run(TRANSPOSE, (x, out), (rows, columns), items=items, grain=GRAIN)


def l2_normalize(engine: Engine, x: Array, out: Array) -> None:
    """Divide each row of x[B,F] by its L2 norm. A row of zeros stays zero. `out` may alias x."""
    rows, columns = check_matrix("l2_normalize", x, out)
    grain = max(1, GRAIN // columns)
    engine.run(L2_NORMALIZE, (x, out), (columns,), items=rows, grain=grain)


def l2_normalize_gradient(engine: Engine, grad_output: Array, x: Array, out: Array) -> None:
    """Compute the gradient of `l2_normalize` with respect to x[B,F]. It is 0 for a row of zeros.

    `out` may alias `grad_output`.
    """
    rows, columns = check_matrix("l2_normalize_gradient", x, grad_output, out)
    grain = max(1, GRAIN // columns)
    scalars = (columns,)
    engine.run(L2_NORMALIZE_GRADIENT, (grad_output, x, out), scalars, items=rows, grain=grain)


def distance(engine: Engine, a: Array, b: Array, out: Array) -> None:
    """Compute the L2 distance between corresponding rows of a[B,F] and b[B,F] into out[B,1]."""
    rows, columns = check_matrix("distance", a, b)
    check_arrays("distance", (out, (rows, 1)))
    grain = max(1, GRAIN // columns)
    engine.run(ROW_DISTANCES, (a, b, out), (columns,), items=rows, grain=grain)


def distance_gradient(engine: Engine, grad_output: Array, a: Array, b: Array, out: Array) -> None:
    """Compute the gradient of `distance` with respect to a[B,F], given grad_output[B,1].

    It is 0 where the rows are equal. Swap `a` and `b` for the gradient with respect to `b`.
    """
    rows, columns = check_matrix("distance_gradient", a, b, out)
    check_arrays("distance_gradient", (grad_output, (rows, 1)))
    grain = max(1, GRAIN // columns)
    scalars = (columns,)
    engine.run(ROW_DISTANCES_GRADIENT, (grad_output, a, b, out), scalars, items=rows, grain=grain)


def combine_reference(*arguments: Any) -> None:
    """Combine the first `count` operands elementwise."""
    *operands, out, kind, count, scale = arguments
    ufunc = {_MULTIPLY: np.multiply, _MAX: np.maximum}.get(kind, np.add)
    flat = [array.reshape(-1) for array in operands[:count]]
    out.reshape(-1)[...] = reduce(ufunc, flat) * out.dtype.type(scale)


def combine_gradient_reference(*arguments: Any) -> None:
    """Compute the gradient with respect to the operand at `index`."""
    *operands, grad_output, out, kind, count, scale, index = arguments
    flat = [array.reshape(-1) for array in operands[:count]]
    factor = np.full(grad_output.size, scale, grad_output.dtype)
    for i, other in enumerate(flat):
        if kind == _MULTIPLY and i != index:
            factor *= other
        elif kind == _MAX and i != index:
            factor[other >= flat[index] if i < index else other > flat[index]] = 0
    out.reshape(-1)[...] = grad_output.reshape(-1) * factor


def copy_columns_reference(
    source: np.ndarray,
    out: np.ndarray,
    columns: int,
    source_width: int,
    first: int,
    out_width: int,
    offset: int,
) -> None:
    """Copy `columns` columns from `source`, starting at `first`, to `out`, starting at `offset`."""
    out[:, offset : offset + columns] = source[:, first : first + columns]


def transpose_reference(x: np.ndarray, out: np.ndarray, rows: int, columns: int) -> None:
    """Transpose each matrix of x[B,R,C] into out[B,C,R]."""
    out[...] = x.transpose(0, 2, 1)


def _inverse_norms(x: np.ndarray) -> np.ndarray:
    """Return 1 / L2 norm of each row, or 0 for a zero row."""
    squares = np.square(x).sum(axis=1, keepdims=True)
    with np.errstate(divide="ignore"):
        return np.asarray(np.where(squares == 0, 0, 1 / np.sqrt(squares)))


def l2_normalize_reference(x: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Divide each row by its L2 norm."""
    np.multiply(x, _inverse_norms(x), out=out)


def l2_normalize_gradient_reference(
    grad_output: np.ndarray, x: np.ndarray, out: np.ndarray, columns: int
) -> None:
    """Compute the gradient of `l2_normalize`: grad_output's part orthogonal to x, over x's norm."""
    inverse = _inverse_norms(x)
    unit = x * inverse
    projection = (grad_output * unit).sum(axis=1, keepdims=True)
    out[...] = (grad_output - unit * projection) * inverse


def row_distances_reference(a: np.ndarray, b: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Compute the L2 distance between corresponding rows."""
    np.sqrt(np.square(a - b).sum(axis=1, keepdims=True), out=out)


def row_distances_gradient_reference(
    grad_output: np.ndarray, a: np.ndarray, b: np.ndarray, out: np.ndarray, columns: int
) -> None:
    """Compute the gradient of `distance`: grad_output times the unit vector from b to a."""
    difference = a - b
    out[...] = difference * (grad_output * _inverse_norms(difference))


_SOURCE = "merge.cl"
_COMBINED = (np.int32, np.int32, np.float32)  # kind, count, scale
_COLUMNS = (np.uint64,) * 5
COMBINE = Operation.of(combine_reference, _SOURCE, *_COMBINED)
COMBINE_GRADIENT = Operation.of(combine_gradient_reference, _SOURCE, *_COMBINED, np.int32)
COPY_COLUMNS = Operation.of(copy_columns_reference, _SOURCE, *_COLUMNS)
TRANSPOSE = Operation.of(
    transpose_reference, _SOURCE, np.uint64, np.uint64, group=WorkGroup(TILE * TILE, 1)
)
L2_NORMALIZE = Operation.of(l2_normalize_reference, _SOURCE, np.int32, group=TEAM_PER_ROW)
L2_NORMALIZE_GRADIENT = Operation.of(
    l2_normalize_gradient_reference, _SOURCE, np.int32, group=TEAM_PER_ROW
)
ROW_DISTANCES = Operation.of(row_distances_reference, _SOURCE, np.int32, group=TEAM_PER_ROW)
ROW_DISTANCES_GRADIENT = Operation.of(
    row_distances_gradient_reference, _SOURCE, np.int32, group=TEAM_PER_ROW
)
