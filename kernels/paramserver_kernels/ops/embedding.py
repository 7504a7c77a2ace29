"""Embedding lookup (Bengio et al. 2003).

IDs are passed as float32, like all input features. That type represents integers up to 2^24 exactly.
"""

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_float32, check_shapes
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Minimum elements per work-item on a CPU (the grain size)."""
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

    Args:
        engine: The engine to run on.
        grad_output: [*ids.shape, D].
        ids: As in the forward pass.
        grad_table: [V,D]; fully overwritten. Gradients of repeated IDs are summed in input order.
    """
    _, columns = _check("embedding_gradient", grad_table, ids, grad_output)
    scalars = (ids.size, columns)
    arrays = (grad_output, ids, grad_table)
    engine.run(EMBEDDING_GRADIENT, arrays, scalars, items=grad_table.size, grain=GRAIN)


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
    grad_output: np.ndarray, ids: np.ndarray, grad_table: np.ndarray, count: int, columns: int
) -> None:
    """Scatter-add the rows of grad_output by ID, in input order."""
    flat = ids.reshape(-1)
    valid = (flat >= 0) & (flat < len(grad_table)) & (flat == np.floor(flat))
    grad_table[...] = 0
    np.add.at(grad_table, flat[valid].astype(np.int64), grad_output.reshape(-1, columns)[valid])


_SCALARS = (np.int32, np.int32)
EMBEDDING = Operation.of(embedding_reference, "embedding.cl", *_SCALARS)
EMBEDDING_GRADIENT = Operation.of(embedding_gradient_reference, "embedding.cl", *_SCALARS)
