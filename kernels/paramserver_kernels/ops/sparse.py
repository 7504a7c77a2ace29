"""Embedding bags and factorization machines (Rendle 2010) over lists of ids.

A minibatch is a sparse matrix in CSR format, with one row per example and one column per distinct id in
the minibatch. The `table` argument holds the embeddings of only these ids, one per row. The kernels
read the numbers of entries and of distinct ids from device memory, so one recording of the launches
serves all minibatches with the same number of examples. The gradient of a table row is summed in input
order.

If an output has more columns than there are units, its first columns are filled with zeros. A single
unit z thus gives the logits (0, z) of two classes, and the softmax of the second is sigmoid(z).
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import (
    check_arrays,
    check_dtype,
    check_float32,
    check_matrix,
    check_shapes,
)
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import TEAM_PER_ROW, Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum multiply-adds per work-item on a CPU (the grain size)."""
COLUMNS_PER_CPU_PART = 32
"""The table columns for each work-group (part) that computes a table's gradient on a CPU.

Every work-group scans all entries of the minibatch, so several pay off only if the rows are wide.
"""
MAX_CPU_PARTS = 16
"""The most work-groups that compute a table's gradient on a CPU."""
GPU_PARTS = 256
"""The most work-groups that compute a table's gradient on a GPU."""


class Bags(NamedTuple):
    """The lists of ids of B examples. The kernels do not check the arrays' contents.

    Attributes:
        indptr: int32 [B + 1], ascending from 0; example b has the entries from `indptr[b]` to
            `indptr[b + 1]`.
        indices: For each entry, the int32 index of its row in the table, which is below `used`. The
            array may be longer than the number of entries.
        values: For each entry, the float32 value by which its row is multiplied. The array is as long
            as `indices`.
        used: int32 [1]; the number of the table's rows that are in use.
    """

    indptr: Array
    indices: Array
    values: Array
    used: Array


class BagSpec(NamedTuple):
    """The options of `embedding_bag`, which also determine the layout of a table row.

    Attributes:
        units: The number of outputs.
        rank: The number of factors per id and unit; 0 for no interactions.
        mean: Divide the weighted sum by the example's number of entries.
    """

    units: int
    rank: int = 0
    mean: bool = False

    @property
    def columns(self) -> int:
        """The width of a table row, which holds `units` weights and then `rank` factors per unit."""
        return self.units * (1 + self.rank)


def embedding_bag(
    engine: Engine,
    spec: BagSpec,
    bags: Bags,
    table: Array,
    out: Array,
    *,
    bias: Array | None = None,
    sums: Array | None = None,
) -> None:
    """Compute `bias + sum(x_i w_i) + sum(x_i x_j <v_i, v_j> for i < j)` for each example and unit.

    Args:
        engine: The engine to run on.
        spec: The layout of a row: the weights w and the factors v.
        bags: The examples' entries, where entry i has the value x_i.
        table: [N, spec.columns].
        out: [B,W] with W >= units; receives the result.
        bias: [units].
        sums: [B, units * rank], required with factors; receives `sum(x_i v_i)` for the gradient.
    """
    examples, pad = _check_bag("embedding_bag", spec, bags, table, out, bias, sums)
    scalars = (spec.units, spec.rank, pad, int(spec.mean), int(bias is not None))
    work = _work(bags, table)
    arrays = (*bags, table, bias, sums, out)
    grain = max(1, GRAIN * examples // work)
    engine.run(EMBEDDING_BAG, arrays, scalars, items=examples, grain=grain, work=work)


def embedding_bag_gradient(
    engine: Engine,
    spec: BagSpec,
    bags: Bags,
    table: Array,
    grad_output: Array,
    grad_table: Array,
    *,
    grad_bias: Array | None = None,
    sums: Array | None = None,
) -> None:
    """Compute the gradients of `embedding_bag`, summed over the examples.

    Args:
        engine: The engine to run on.
        spec: As in the forward pass.
        bags: As in the forward pass.
        table: As in the forward pass.
        grad_output: The gradient of the output, with the output's shape.
        grad_table: Receives the gradient of `table`, and has the same shape. Only its first `bags.used`
            rows are overwritten.
        grad_bias: [units]; receives the gradient of the bias.
        sums: The sums that the forward pass saved.
    """
    name = "embedding_bag_gradient"
    examples, pad = _check_bag(name, spec, bags, table, grad_output, grad_bias, sums)
    check_matrix(name, table, grad_table)
    scalars = (examples, spec.units, spec.rank, pad, int(spec.mean), int(grad_bias is not None))
    arrays = (*bags, table, sums, grad_output, grad_table, grad_bias)
    parts = _parts(engine, table)
    engine.run(EMBEDDING_BAG_GRADIENT, arrays, scalars, items=parts, work=_work(bags, table))


def sparse_embedding(engine: Engine, bags: Bags, table: Array, out: Array) -> None:
    """Look up the embeddings of each example's first T entries, scaled by the entries' values.

    For entry i of example b, `out[b, i] = x_i * table[index_i]`. If an example has fewer than T
    entries, the remaining positions are zero.

    Args:
        engine: The engine to run on.
        bags: The examples' entries, where entry i has the value x_i.
        table: [N,D].
        out: [B,T,D].
    """
    examples, length, columns = _check_embedding("sparse_embedding", bags, table, out)
    grain = max(1, GRAIN // (length * columns))
    engine.run(
        SPARSE_EMBEDDING, (*bags, table, out), (length, columns), items=examples, grain=grain
    )


def sparse_embedding_gradient(
    engine: Engine, bags: Bags, grad_output: Array, grad_table: Array
) -> None:
    """Write the gradient of `sparse_embedding` to the first `bags.used` rows of `grad_table`."""
    scalars = _check_embedding("sparse_embedding_gradient", bags, grad_table, grad_output)
    arrays = (*bags, grad_output, grad_table)
    parts = _parts(engine, grad_table)
    engine.run(
        SPARSE_EMBEDDING_GRADIENT, arrays, scalars, items=parts, work=_work(bags, grad_table)
    )


def interactions(engine: Engine, x: Array, out: Array) -> None:
    """Sum the dot products of all pairs of F vectors: `sum(<x_i, x_j> for i < j)`, for each unit.

    Args:
        engine: The engine to run on.
        x: [B, F, units, rank].
        out: [B,W] with W >= units; receives the result.
    """
    scalars = _check_interactions("interactions", x, out)
    grain = max(1, GRAIN * x.shape[0] // x.size)
    engine.run(INTERACTIONS, (x, out), scalars, items=x.shape[0], grain=grain)


def interactions_gradient(engine: Engine, x: Array, grad_output: Array, out: Array) -> None:
    """Compute the gradient of `interactions` with respect to `x`. `out` has the shape of `x`."""
    scalars = _check_interactions("interactions_gradient", x, grad_output)
    check_arrays("interactions_gradient", (out, x.shape))
    grain = max(1, GRAIN * x.shape[0] // x.size)
    engine.run(INTERACTIONS_GRADIENT, (x, grad_output, out), scalars, items=x.shape[0], grain=grain)


def _work(bags: Bags, table: Array) -> int:
    """Estimate the nanoseconds that a kernel takes if the arrays of `bags` are full of entries."""
    return max(bags.indices.size, 1) * (1 + table.shape[1] // 4)


def _parts(engine: Engine, table: Array) -> int:
    """Return the number of work-groups that compute a table's gradient, which is a power of two.

    The number does not affect the result, because each element is summed by one work-item.
    """
    rows, columns = table.shape
    on_cpu = min(columns // COLUMNS_PER_CPU_PART, MAX_CPU_PARTS, engine.info.compute_units)
    wanted = on_cpu if engine.info.type == "cpu" else min(rows, GPU_PARTS)
    return 1 << (max(wanted, 1).bit_length() - 1)


def _check_lists(op_name: str, bags: Bags, examples: int) -> None:
    for array in (bags.indptr, bags.indices, bags.used):
        check_dtype(op_name, array, np.int32)
    check_float32(op_name, bags.values)
    entries = (bags.indices.size,)
    check_shapes(op_name, *zip(bags, ((examples + 1,), entries, entries, (1,)), strict=True))


def _check_bag(
    op_name: str,
    spec: BagSpec,
    bags: Bags,
    table: Array,
    out: Array,
    bias: Array | None,
    sums: Array | None,
) -> tuple[int, int]:
    """Validate the shapes, and return the batch size and the number of zero columns in the output."""
    _, columns = check_matrix(op_name, table)
    examples, width = check_matrix(op_name, out)
    if columns != spec.columns or width < spec.units or (sums is None) != (spec.rank == 0):
        raise KernelError(
            f"{op_name}: {spec} needs rows of {spec.columns} columns, {spec.units} outputs, and "
            f"sums exactly if it has factors; got {list(table.shape)} and {list(out.shape)}"
        )
    _check_lists(op_name, bags, examples)
    check_arrays(op_name, (bias, (spec.units,)), (sums, (examples, spec.units * spec.rank)))
    return examples, width - spec.units


def _check_embedding(op_name: str, bags: Bags, table: Array, out: Array) -> tuple[int, int, int]:
    """Validate the shapes, and return the batch size, the entries per example and the row width."""
    _, columns = check_matrix(op_name, table)
    if len(out.shape) != 3 or 0 in out.shape or out.shape[2] != columns:
        raise KernelError(f"{op_name}: expected [B,T,{columns}], got {list(out.shape)}")
    check_float32(op_name, out)
    _check_lists(op_name, bags, out.shape[0])
    return out.shape[0], out.shape[1], columns


def _check_interactions(op_name: str, x: Array, out: Array) -> tuple[int, int, int, int]:
    """Validate the shapes, and return the kernel's scalars.

    They are the numbers of fields, of units, of factors, and of zero columns in the output.
    """
    examples, width = check_matrix(op_name, out)
    if len(x.shape) != 4 or 0 in x.shape or x.shape[0] != examples or x.shape[2] > width:
        raise KernelError(
            f"{op_name}: expected [B,F,U,K] and [B, at least U], got {list(x.shape)} and "
            f"{list(out.shape)}"
        )
    check_float32(op_name, x)
    return x.shape[1], x.shape[2], x.shape[3], width - x.shape[2]


def _example_of_entries(indptr: np.ndarray) -> np.ndarray:
    return np.repeat(np.arange(len(indptr) - 1), np.diff(indptr))


def _mean_factors(indptr: np.ndarray, like: np.ndarray) -> np.ndarray:
    """Return the reciprocal of each example's number of entries, as an array [B,1]."""
    return np.asarray(1 / np.maximum(np.diff(indptr), 1), like.dtype)[:, None]


def _sum_by_example(indptr: np.ndarray, summands: np.ndarray) -> np.ndarray:
    """Sum the rows of `summands` [entries, D] that belong to each example, and return [B,D]."""
    sums = np.zeros((len(indptr) - 1, summands.shape[1]), summands.dtype)
    filled = np.diff(indptr) > 0
    starts = indptr[:-1][filled]
    sums[filled] = np.add.reduceat(summands, starts)
    return sums


def _sum_by_row(indices: np.ndarray, summands: np.ndarray, out: np.ndarray) -> None:
    """Set each row r of `out` to the sum of the `summands` whose index is r, added in input order."""
    columns = out.shape[1]
    out[...] = 0
    elements = indices.astype(np.intp)[:, None] * columns + np.arange(columns)
    np.add.at(out.reshape(-1), elements.reshape(-1), summands.reshape(-1))  # fast in one dimension


def embedding_bag_reference(
    indptr: np.ndarray,
    indices: np.ndarray,
    values: np.ndarray,
    used: np.ndarray,
    table: np.ndarray,
    bias: np.ndarray | None,
    sums: np.ndarray | None,
    out: np.ndarray,
    units: int,
    rank: int,
    pad: int,
    mean: int,
    has_bias: int,
) -> None:
    """Sum each example's weighted table rows, and add the pairwise interactions of their factors.

    The sum of the products of all pairs is computed in linear time, as (sum(v)^2 - sum(v^2)) / 2.
    """
    entries = int(indptr[-1])
    rows = table[indices[:entries]]
    summands = values[:entries, None] * rows
    total = _sum_by_example(indptr, summands)
    out[:, :pad] = 0
    out[:, pad:] = total[:, :units] * (_mean_factors(indptr, out) if mean else 1)
    if bias is not None:
        out[:, pad:] += bias
    if sums is not None:
        sums[...] = total[:, units:]
        pairs = (sums**2 - _sum_by_example(indptr, summands[:, units:] ** 2)) / 2
        out[:, pad:] += pairs.reshape(-1, units, rank).sum(axis=2)


def embedding_bag_gradient_reference(
    indptr: np.ndarray,
    indices: np.ndarray,
    values: np.ndarray,
    used: np.ndarray,
    table: np.ndarray,
    sums: np.ndarray | None,
    grad_output: np.ndarray,
    grad_table: np.ndarray,
    grad_bias: np.ndarray | None,
    examples: int,
    units: int,
    rank: int,
    pad: int,
    mean: int,
    has_bias: int,
) -> None:
    """Compute each entry's gradient, and add it to the gradient of the entry's table row.

    The gradient of an entry's factors is proportional to the sum of the weighted factors of the
    example's other entries.
    """
    example = _example_of_entries(indptr)
    grad = grad_output[:, pad:]
    indices = indices[: len(example)]
    x = values[: len(example), None]
    summands = x * (grad * _mean_factors(indptr, grad) if mean else grad)[example]
    if sums is not None:
        others = sums[example] - x * table[indices, units:]
        summands = np.hstack([summands, np.repeat(x * grad[example], rank, axis=1) * others])
    _sum_by_row(indices, summands, grad_table[: used[0]])
    if grad_bias is not None:
        grad_bias[...] = grad.sum(axis=0)


def _first_entries(indptr: np.ndarray, length: int) -> tuple[np.ndarray, np.ndarray]:
    """Locate the first `length` entries of each example.

    Returns:
        A boolean array [B, length] that is True where an example has an entry, and the indices of these
        entries, in order.
    """
    entries = indptr[:-1, None] + np.arange(length)
    present = entries < indptr[1:, None]
    return present, entries[present]


def sparse_embedding_reference(
    indptr: np.ndarray,
    indices: np.ndarray,
    values: np.ndarray,
    used: np.ndarray,
    table: np.ndarray,
    out: np.ndarray,
    length: int,
    columns: int,
) -> None:
    """Copy each entry's table row, times the entry's value, to `out`. Unused positions are zero."""
    present, entries = _first_entries(indptr, length)
    out[...] = 0
    rows = table[indices[entries]]
    out[present] = values[entries, None] * rows


def sparse_embedding_gradient_reference(
    indptr: np.ndarray,
    indices: np.ndarray,
    values: np.ndarray,
    used: np.ndarray,
    grad_output: np.ndarray,
    grad_table: np.ndarray,
    examples: int,
    length: int,
    columns: int,
) -> None:
    """Add each entry's output gradient, times the entry's value, to its row of `grad_table`."""
    present, entries = _first_entries(indptr, length)
    summands = values[entries, None] * grad_output[present]
    _sum_by_row(indices[entries], summands, grad_table[: used[0]])


def interactions_reference(
    x: np.ndarray, out: np.ndarray, fields: int, units: int, rank: int, pad: int
) -> None:
    """Compute a factorization machine's interactions: the sum of the dot products of all field pairs.

    A field is one feature's embedding. The sum is computed as (sum(x)^2 - sum(x^2)) / 2.
    """
    out[:, :pad] = 0
    out[:, pad:] = (x.sum(axis=1) ** 2 - (x**2).sum(axis=1)).sum(axis=2) / 2


def interactions_gradient_reference(
    x: np.ndarray,
    grad_output: np.ndarray,
    out: np.ndarray,
    fields: int,
    units: int,
    rank: int,
    pad: int,
) -> None:
    """Compute each field's gradient, which is `grad_output` times the sum of the other fields."""
    out[...] = grad_output[:, None, pad:, None] * (x.sum(axis=1, keepdims=True) - x)


def _operation(reference: Callable[..., None], scalars: int) -> Operation:
    return Operation.of(reference, "sparse.cl", *[np.int32] * scalars, group=TEAM_PER_ROW)


EMBEDDING_BAG = _operation(embedding_bag_reference, 5)
EMBEDDING_BAG_GRADIENT = _operation(embedding_bag_gradient_reference, 6)
SPARSE_EMBEDDING = _operation(sparse_embedding_reference, 2)
SPARSE_EMBEDDING_GRADIENT = _operation(sparse_embedding_gradient_reference, 3)
INTERACTIONS = _operation(interactions_reference, 4)
INTERACTIONS_GRADIENT = _operation(interactions_gradient_reference, 4)
