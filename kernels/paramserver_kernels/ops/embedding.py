"""Embedding: rows of a table by their ids (Bengio et al. 2003).

Ids are whole numbers as float32, since they come as features; all are exact up to 2^24.
"""

from __future__ import annotations

import numpy as np

from paramserver_kernels.engine.checks import check_floats, check_same
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

GRAIN = 4096
"""Elements that are worth a work-item."""
MAX_ROWS = 1 << 24
"""Rows of a table: float32 has no larger ids without gaps."""


def embedding(engine: Engine, table: Array, ids: Array, out: Array) -> None:
    """Look up `out[...,D] = table[ids]` of table[V,D] and ids of any shape, e.g. [B,T].

    An id that is not one of 0..V-1 gives a row of NaN.
    """
    rows, columns = _check("embedding", table, ids, out)
    grain = max(1, GRAIN // columns)
    engine.run(EMBEDDING, (table, ids, out), (rows, columns), items=ids.size, grain=grain)


def embedding_gradient(engine: Engine, delta: Array, ids: Array, by_table: Array) -> None:
    """Compute the gradient by the table, by_table[V,D], from delta[...,D], that by the lookup.

    All of `by_table` is written: a row is the sum of delta's rows with its id in their order, or zeros.
    """
    _, columns = _check("embedding_gradient", by_table, ids, delta)
    numbers = (ids.size, columns)
    arrays = (delta, ids, by_table)
    engine.run(EMBEDDING_GRADIENT, arrays, numbers, items=by_table.size, grain=GRAIN)


def _check(what: str, table: Array, ids: Array, rows_of: Array) -> tuple[int, int]:
    """Return (V, D) of table[V,D]."""
    if len(table.shape) != 2 or 0 in table.shape or table.shape[0] > MAX_ROWS:
        raise KernelError(
            f"{what} takes a table [V,D] of 1 to {MAX_ROWS} rows, got {list(table.shape)}"
        )
    rows, columns = table.shape
    check_same(what, (rows_of, (*ids.shape, columns)))
    check_floats(what, table, ids, rows_of)
    return rows, columns


def embedding_reference(
    table: np.ndarray, ids: np.ndarray, out: np.ndarray, rows: int, columns: int
) -> None:
    """Look rows up."""
    known = (ids >= 0) & (ids < rows) & (ids == np.floor(ids))
    out[...] = np.where(known[..., None], table[np.where(known, ids, 0).astype(np.int64)], np.nan)


def embedding_gradient_reference(
    delta: np.ndarray, ids: np.ndarray, by_table: np.ndarray, count: int, columns: int
) -> None:
    """Sum the rows of each id, in their order."""
    flat = ids.reshape(-1)
    known = (flat >= 0) & (flat < len(by_table)) & (flat == np.floor(flat))
    by_table[...] = 0
    np.add.at(by_table, flat[known].astype(np.int64), delta.reshape(-1, columns)[known])


_NUMBERS = (np.int32, np.int32)
EMBEDDING = Operation("embedding", "embedding.cl", 3, _NUMBERS, embedding_reference)
EMBEDDING_GRADIENT = Operation(
    "embedding_gradient", "embedding.cl", 3, _NUMBERS, embedding_gradient_reference
)
