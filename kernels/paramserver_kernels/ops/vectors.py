"""Elementwise operations on arrays of any shape: fill, difference, scale and shift, clipping."""

import math

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_same_size, check_shapes
from paramserver_kernels.engine.interface import GATE_SLOTS, Engine
from paramserver_kernels.engine.magnitude import clip_factors
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.reductions import square_sum

GRAIN = 16384
"""Minimum elements per work-item on a CPU (the grain size)."""


def fill(engine: Engine, a: Array, value: float) -> None:
    """Set every element of `a` to `value`."""
    size = check_same_size("fill", a)
    engine.run(FILL, (a,), (value,), items=size, grain=GRAIN)


def difference(engine: Engine, a: Array, b: Array, out: Array, *, factor: float = 1.0) -> None:
    """Compute `out = (a - b) * factor`. `out` may alias `a` or `b`."""
    size = check_same_size("difference", a, b, out)
    engine.run(DIFFERENCE, (a, b, out), (factor,), items=size, grain=GRAIN)


def add_row(engine: Engine, a: Array, row: Array, out: Array) -> None:
    """Add `row[N]` to every row of a[M,N], and write the result to `out`, which may alias `a`."""
    size = check_same_size("add_row", a, out)
    _, columns = a.shape
    check_shapes("add_row", (row, (columns,)))
    engine.run(ADD_ROW, (a, row, out), (columns,), items=size, grain=GRAIN)


def affine(
    engine: Engine,
    x: Array,
    out: Array,
    *,
    scale: float = 1.0,
    shift: float = 0.0,
    accumulate: bool = False,
) -> None:
    """Write `x * scale + shift` to `out`, or add it to `out` if `accumulate` is True.

    `out` may alias `x`.
    """
    size = check_same_size("affine", x, out)
    engine.run(AFFINE, (x, out), (scale, shift, accumulate), items=size, grain=GRAIN)


def clip_value(engine: Engine, a: Array, limit: float) -> None:
    """Clamp `a` to [-limit, limit] in place.

    NaN and infinity both become NaN, so that clipping cannot hide them from the finiteness check.
    """
    size = check_same_size("clip_value", a)
    _check_limit("clip_value", limit)
    engine.run(CLIP_VALUE, (a,), (limit,), items=size, grain=GRAIN)


def clip_norm(engine: Engine, a: Array, limit: float, sums: Array) -> None:
    """Rescale `a` in place so that its L2 norm is at most `limit`.

    Squares are summed in float32, in an order that depends only on the size. If `a` contains NaN or
    infinity, the result contains NaN. A norm above 1e19 * limit overflows, and `a` becomes zero.

    Args:
        engine: The engine to run on.
        a: An array of any shape.
        limit: The maximum norm; positive and finite.
        sums: Scratch from `reductions.workspace`.
    """
    size = check_same_size("clip_norm", a)
    _check_limit("clip_norm", limit)
    squares = square_sum(engine, a, sums, factor=1 / limit)
    engine.run(CLIP_NORM, (a, squares), items=size, grain=GRAIN)


def clip_step(
    engine: Engine,
    total: Array,
    excess: Array,
    excess_square: Array,
    gate: Array,
    slot: int,
    rows: int,
    limit: float,
    least: float,
) -> None:
    """Clip a step's gradient in place, and update the excess of earlier ones; see `clip_factors`.

    Args:
        engine: The engine to run on.
        total: The gradient, as a sum over `rows` examples. The other arguments describe its mean.
        excess: As many elements.
        excess_square: One element, the sum of the squares of `excess`.
        gate: See `DeviceOptimizer`. If it is closed, nothing changes.
        slot: The element of `gate` that has the gradient's squared norm.
        rows: The number of examples.
        limit: See `clip_factors`.
        least: See `clip_factors`.
    """
    size = check_same_size("clip_step", total, excess)
    check_shapes("clip_step", (excess_square, (1,)), (gate, (GATE_SLOTS + 1,)))
    arrays = total, excess, excess_square, gate
    engine.run(CLIP_STEP, arrays, (slot, rows, limit, least), items=size, grain=GRAIN)


def _check_limit(op_name: str, limit: float) -> None:
    if not 0 < limit < math.inf:
        raise KernelError(f"{op_name}: the limit must be positive and finite, not {limit}")


def fill_reference(a: np.ndarray, value: float) -> None:
    """Set every element of `a` to `value`."""
    a[...] = value


def difference_reference(a: np.ndarray, b: np.ndarray, out: np.ndarray, factor: float) -> None:
    """Write (a - b) * factor to `out`, which may be `a` or `b`."""
    flat = out.reshape(-1)
    np.subtract(a.reshape(-1), b.reshape(-1), out=flat)
    flat *= flat.dtype.type(factor)


def add_row_reference(a: np.ndarray, row: np.ndarray, out: np.ndarray, columns: int) -> None:
    """Add the vector `row` to every row of `a`, and write the result to `out`."""
    np.add(a.reshape(-1, columns), row, out=out.reshape(-1, columns))


def affine_reference(
    x: np.ndarray, out: np.ndarray, scale: float, shift: float, accumulate: int
) -> None:
    """Write `x * scale + shift` to `out`, or add it to `out` if `accumulate` is set."""
    result = x.reshape(-1) * x.dtype.type(scale) + x.dtype.type(shift)
    flat = out.reshape(-1)
    flat[...] = flat + result if accumulate else result


def clip_value_reference(a: np.ndarray, limit: float) -> None:
    """Clamp every element of `a` to [-limit, limit]. Infinities become NaN."""
    with np.errstate(invalid="ignore"):
        nan_if_not_finite = a - a  # 0 for finite elements
    bound = a.dtype.type(limit)
    np.clip(a, -bound, bound, out=a)
    a += nan_if_not_finite


def clip_norm_reference(a: np.ndarray, squares: np.ndarray) -> None:
    """Scale `a` down to the norm limit if its norm exceeds the limit.

    `squares` holds one value, (norm / limit)^2.
    """
    (square,) = squares
    if square > 1:
        with np.errstate(all="ignore"):
            a *= a.dtype.type(1) / np.sqrt(square)


def clip_step_reference(
    total: np.ndarray,
    excess: np.ndarray,
    excess_square: np.ndarray,
    gate: np.ndarray,
    slot: int,
    rows: float,
    limit: float,
    least: float,
) -> None:
    """Apply the `clip_factors` to a gradient's `total` and to the `excess`, if the `gate` is open."""
    if not gate[:-1].max() <= gate[-1]:
        return
    norms = math.sqrt(gate[slot]), math.sqrt(excess_square[0])
    kept, released, retained = clip_factors(*norms, limit, least)
    if norms[0] > limit or norms[1]:
        applied = total * kept + excess * (released * rows)
        excess[...] = excess * retained + total * ((1 - kept) / rows)
        total[...] = applied


FILL = Operation.of(fill_reference, "vectors.cl", np.float32)
DIFFERENCE = Operation.of(difference_reference, "vectors.cl", np.float32)
ADD_ROW = Operation.of(add_row_reference, "vectors.cl", np.int32)
AFFINE = Operation.of(affine_reference, "vectors.cl", np.float32, np.float32, np.int32)
CLIP_VALUE = Operation.of(clip_value_reference, "vectors.cl", np.float32)
CLIP_NORM = Operation.of(clip_norm_reference, "vectors.cl")
CLIP_STEP = Operation.of(
    clip_step_reference, "vectors.cl", np.int32, np.float32, np.float32, np.float32
)
