"""Column sums and sums of squares.

The summation order depends only on the shapes. For `square_sum`, it is the same on every device.
`paramserver_kernels.engine.interface` explains why the order matters.

For example, `square_sum` over 100,000 elements always takes three passes. The first reduces each chunk
of 256 elements to a partial sum, which leaves 391 values. The second leaves 2 values, and the third
leaves the total. More cores sum more chunks at the same time, but the chunks are the same.
"""

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_dtype,
    check_matrix,
    check_same_size,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_COLUMN, Operation, WorkGroup
from paramserver_kernels.errors import KernelError

CHUNK = 256
"""The number of elements that each pass reduces to one partial sum.

It must equal CHUNK in reductions.cl.
"""


def column_sum(engine: Engine, a: Array, out: Array) -> None:
    """Sum the rows of a[M,N] into out[N]: sequentially, or on a GPU in 16 interleaved parts."""
    rows, columns = check_matrix("column_sum", a)
    check_arrays("column_sum", (out, (columns,)))
    engine.run(COLUMN_SUM, (a, out), (rows,), items=columns, grain=max(16, 4096 // rows))


def workspace(engine: Engine, size: int) -> Array:
    """Allocate the scratch array for `square_sum` over up to `size` elements."""
    return engine.empty((sum(_passes(size)),))


def square_sum(engine: Engine, a: Array, work: Array, *, factor: float = 1.0) -> Array:
    """Compute `sum((a * factor) ** 2)` with a tree reduction whose order depends only on the size.

    Args:
        engine: The engine to run on.
        a: An array of any shape.
        work: Scratch from `workspace`.
        factor: Applied before squaring.

    Returns:
        A one-element view of `work` that receives the result.
    """
    size = check_same_size("square_sum", a)
    offset = 0
    check_dtype("square_sum's workspace", work, np.float32)
    passes = _passes(size)
    if work.size < sum(passes):
        raise KernelError(f"summing {size} elements needs a workspace of size {sum(passes)}")
    for chunks in passes:
        out = work.view(offset, (chunks,))
        engine.run(SUM_CHUNKS, (a, out), (size, factor, int(offset == 0)), items=chunks, grain=64)
        a = out
        size = chunks
        offset = offset + chunks
    return a


def _passes(size: int) -> list[int]:
    """Return the number of partial sums after each reduction pass over `size` elements."""
    counts = [max(1, -(-size // CHUNK))]
    while counts[-1] > 1:
        counts.append(-(-counts[-1] // CHUNK))
    return counts


def column_sum_reference(a: np.ndarray, out: np.ndarray, rows: int) -> None:
    """Sum the rows of a[M,N] sequentially into out[N]."""
    np.add.reduce(a, axis=0, out=out)


def _sum_lanes(summands: np.ndarray) -> np.ndarray:
    """Sum each row of summands[M,N] in the same order as the kernel.

    The kernel accumulates every 16th element in one of 16 vector lanes, and then adds the lanes
    pairwise.
    """
    rows, columns = summands.shape
    padded = np.zeros((rows, max(1, -(-columns // 16)), 16), summands.dtype)
    padded.reshape(rows, -1)[:, :columns] = summands
    sums: np.ndarray = np.add.accumulate(padded, axis=1)[:, -1]
    while sums.shape[1] > 1:
        half = sums.shape[1] // 2
        sums = sums[:, :half] + sums[:, half:]
    return sums[:, 0]


def sum_chunks_reference(
    a: np.ndarray, out: np.ndarray, size: int, factor: float, squares: int
) -> None:
    """Sum each chunk of 256 elements, after scaling and squaring them if `squares` is set."""
    with np.errstate(all="ignore"):
        padded = np.zeros((out.size, CHUNK), a.dtype)
        summands = np.square(a * a.dtype.type(factor)) if squares else a
        padded.reshape(-1)[:size] = summands.reshape(-1)
        out[...] = _sum_lanes(padded)


COLUMN_SUM = Operation.of(column_sum_reference, "reductions.cl", np.int32, group=TEAM_PER_COLUMN)
SUM_CHUNKS = Operation.of(
    sum_chunks_reference, "reductions.cl", np.uint64, np.float32, np.int32, group=WorkGroup(16, 1)
)
