"""Embedding lookup (Bengio et al. 2003).

IDs are passed as float32, like all input features. That type represents integers up to 2^24 exactly.
"""

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_float32, check_shapes
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation, WorkGroup
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""
NS_PER_ELEMENT = 0.5
"""Approximate nanoseconds for one core to clear an element of the gradient, or to add to one."""
GRADIENT_GROUP = WorkGroup(128, 1)
"""The work-group that computes one item of the gradient on a GPU.

An item is 128 columns of every 128th row, and its work-group reads each ID once. The number of items
does not grow with the vocabulary beyond 128 rows, so all groups together read about as many IDs as
`grad_output` has elements.
"""
MAX_ROWS = 1 << 24
"""Maximum vocabulary size: float32 cannot represent every larger integer."""


def embedding(engine: Engine, table: Array, ids: Array, out: Array) -> None:
    """Look up embeddings: `out = table[ids]`.

    Args:
        engine: The engine to run on.
        table: [V,D].
        ids: Any shape, e.g. [B,T]. An ID outside 0..V-1 gives a row of NaN.
        out: [*ids.shape, D].
    """
    rows, columns = _check("embedding", table, ids, out)
    grain = max(1, GRAIN // columns)
    engine.run(EMBEDDING, (table, ids, out), (rows, columns), items=ids.size, grain=grain)


def embedding_gradient(engine: Engine, grad_output: Array, ids: Array, grad_table: Array) -> None:
    """Compute the dense gradient of `embedding` with respect to the table.

    On every device, the cost is that of clearing `grad_table` and of one pass over `grad_output`.

    Args:
        engine: The engine to run on.
        grad_output: [*ids.shape, D].
        ids: As in the forward pass.
        grad_table: [V,D]; fully overwritten. Gradients of repeated IDs are summed in input order.
    """
    rows, columns = _check("embedding_gradient", grad_table, ids, grad_output)
    items = min(rows, GRADIENT_GROUP.size) * -(-columns // GRADIENT_GROUP.size)
    elements = grad_table.size + grad_output.size
    engine.run(
        EMBEDDING_GRADIENT,
        (grad_output, ids, grad_table),
        (ids.size, rows, columns),
        items=items,
        grain=-(-GRAIN * items // elements),
        work=NS_PER_ELEMENT * elements,
    )


def _check(op_name: str, table: Array, ids: Array, embedded: Array) -> tuple[int, int]:
    """Validate the shapes, and return the table's number of rows and columns."""
    if len(table.shape) != 2 or 0 in table.shape or table.shape[0] > MAX_ROWS:
        raise KernelError(
            f"{op_name}: expected a table [V,D] with 1 to {MAX_ROWS} rows, got {list(table.shape)}"
        )
    rows, columns = table.shape
    check_shapes(op_name, (embedded, (*ids.shape, columns)))
    check_float32(op_name, table, ids, embedded)
    return rows, columns


def embedding_reference(
    table: np.ndarray, ids: np.ndarray, out: np.ndarray, rows: int, columns: int
) -> None:
    """Copy the table's row for each ID to `out`. An invalid ID gives a row of NaN."""
    valid = (ids >= 0) & (ids < rows) & (ids == np.floor(ids))
    out[...] = np.where(valid[..., None], table[np.where(valid, ids, 0).astype(np.int64)], np.nan)


def embedding_gradient_reference(
    grad_output: np.ndarray,
    ids: np.ndarray,
    grad_table: np.ndarray,
    count: int,
    rows: int,
    columns: int,
) -> None:
    """Scatter-add the rows of grad_output by ID, in input order."""
    flat = ids.reshape(-1)
    valid = (flat >= 0) & (flat < rows) & (flat == np.floor(flat))
    grad_table[...] = 0
    np.add.at(grad_table, flat[valid].astype(np.int64), grad_output.reshape(-1, columns)[valid])


EMBEDDING = Operation.of(embedding_reference, "embedding.cl", np.int32, np.int32)
EMBEDDING_GRADIENT = Operation.of(
    embedding_gradient_reference, "embedding.cl", np.int32, np.int32, np.int32, group=GRADIENT_GROUP
)
