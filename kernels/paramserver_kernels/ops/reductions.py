"""Sums of columns and of squares.

The order of every sum depends on shapes alone, and is the same on every device.
"""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.checks import check_same, check_type, check_whole
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

CHUNK = 256
"""Elements that a pass of a sum reduces to one: CHUNK in reductions.cl."""

GRAIN = 16384
"""Elements that are worth a work-item if each is only read."""


def column_sum(engine: Engine, a: Array, out: Array) -> None:
    """Sum the rows of a[M,N] into out[N], from the first row to the last."""
    rows, columns = _check_matrix("column_sum", a)
    check_same("column_sum", (out, (columns,)))
    check_type("column_sum", out, np.float32)
    engine.run(COLUMN_SUM, (a, out), (rows,), items=columns, grain=max(16, 4096 // rows))


def workspace(engine: Engine, size: int) -> Array:
    """Return a workspace for `square_sum` over up to `size` elements."""
    return engine.empty((sum(_passes(size)),))


def square_sum(engine: Engine, a: Array, work: Array, *, factor: float = 1.0) -> Array:
    """Sum the squares of `a` times `factor`; return the element of `work` with the result.

    The order of summation, by halves of chunks of 256, depends on the size alone. `work` is from
    `workspace`.
    """
    size, at = check_whole("square_sum", a), 0
    check_type("square_sum's workspace", work, np.float32)
    passes = _passes(size)
    if work.size < sum(passes):
        raise KernelError(f"a sum of {size} elements needs a workspace of {sum(passes)}")
    for chunks in passes:
        out = work.view(at, (chunks,))
        engine.run(SUM_CHUNKS, (a, out), (size, factor, int(at == 0)), items=chunks, grain=64)
        a, size, at = out, chunks, at + chunks
    return a


def _passes(size: int) -> list[int]:
    """Return the number of chunks of each pass over `size` elements, down to one."""
    found = [max(1, -(-size // CHUNK))]
    while found[-1] > 1:
        found.append(-(-found[-1] // CHUNK))
    return found


def _check_matrix(what: str, a: Array) -> tuple[int, int]:
    if len(a.shape) != 2 or 0 in a.shape:
        raise KernelError(f"{what} takes a matrix with rows, got {list(a.shape)}")
    check_type(what, a, np.float32)
    rows, columns = a.shape
    return rows, columns


def column_sum_reference(a: np.ndarray, out: np.ndarray, rows: int) -> None:
    """Sum the rows of a[M,N] into out[N], from the first row to the last."""
    np.add.reduce(a, axis=0, out=out)


def _sum_lanes(terms: np.ndarray) -> np.ndarray:
    """Sum the last axis of terms[M,N]: 16 sums, element x in sum x % 16, added up by halves."""
    rows, columns = terms.shape
    padded = np.zeros((rows, max(1, -(-columns // 16)), 16), terms.dtype)
    padded.reshape(rows, -1)[:, :columns] = terms
    sums: np.ndarray = np.add.accumulate(padded, axis=1)[:, -1]
    while sums.shape[1] > 1:
        half = sums.shape[1] // 2
        sums = sums[:, :half] + sums[:, half:]
    return sums[:, 0]


def sum_chunks_reference(
    a: np.ndarray, out: np.ndarray, size: int, factor: float, squares: int
) -> None:
    """Sum chunks of 256 elements, or of their squares."""
    with np.errstate(all="ignore"):
        padded = np.zeros((out.size, CHUNK), a.dtype)
        terms = np.square(a * a.dtype.type(factor)) if squares else a
        padded.reshape(-1)[:size] = terms.reshape(-1)
        out[...] = _sum_lanes(padded)


COLUMN_SUM = Operation("column_sum", "reductions.cl", 2, (np.int32,), column_sum_reference)
SUM_CHUNKS = Operation(
    "sum_chunks", "reductions.cl", 2, (np.uint64, np.float32, np.int32), sum_chunks_reference
)
