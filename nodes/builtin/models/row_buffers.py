"""The device buffers for a minibatch's ids, their sparse table rows, and the rows' gradients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from nodes.builtin.data.encoded import IdBatch
from nodes.builtin.models.layers.interface import RowArrays
from nodes.builtin.models.model import Model
from paramserver.base import Floats
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops.sparse import Bags

HEADROOM = 1.25
"""Buffers grow to this multiple of what a minibatch needs, so that they rarely grow again."""


class SparseInput(NamedTuple):
    """The ids of a minibatch and their table rows, which the sparse layers read in one pass.

    Attributes:
        batch: The examples' ids.
        rows: For each sparse table, the rows of `batch.ids`: float32 [distinct ids, dim].
    """

    batch: IdBatch
    rows: Mapping[str, Floats]

    def select(self, start: int, stop: int) -> SparseInput:
        """Return the part of this input that the examples ``[start, stop)`` need."""
        if (start, stop) == (0, len(self.batch)):
            return self
        batch = self.batch[start:stop]
        kept = np.searchsorted(self.batch.ids, batch.ids)
        return SparseInput(batch, {name: rows[kept] for name, rows in self.rows.items()})


class RowBuffers:
    """The device arrays of a model's sparse layers. They grow with the minibatches.

    Args:
        engine: The engine that holds them.
        model: A model with sparse tables.
        examples: The largest minibatch.
        training: Whether to allocate gradients.
    """

    def __init__(self, engine: Engine, model: Model, examples: int, *, training: bool) -> None:
        self._engine = engine
        self._dims = {name: spec.dim for name, spec in model.sparse_tables.items()}
        self._trained = model.trainable_sparse_tables if training else ()
        self._indptr = engine.staging((examples + 1,), np.int32)
        self._used = engine.staging((1,), np.int32)
        self._distinct = 0
        self._allocate(1, 1)

    def load(self, sparse: SparseInput) -> bool:
        """Upload a minibatch's ids and rows, enlarging the buffers if necessary.

        The arrays of `sparse` must not change until the engine's next `wait`.

        Returns:
            True if the buffers were replaced. The caller must then discard its recorded launches, which
            still refer to the old buffers.
        """
        batch = sparse.batch
        max_entries, max_distinct = self._capacity
        entries = len(batch.indices)
        self._distinct = len(batch.ids)
        grows = entries > max_entries or self._distinct > max_distinct
        if grows:
            self._engine.wait()
            self._allocate(
                max(max_entries, int(HEADROOM * entries)),
                max(max_distinct, int(HEADROOM * self._distinct)),
            )
        self._indptr.put(batch.indptr)
        self._indices.put(batch.indices)
        self._values.put(batch.values)
        self._used.put(np.array([self._distinct], np.int32))
        for name, table in self._tables.items():
            table.put(np.ascontiguousarray(sparse.rows[name]))
        return grows

    def arrays(self, examples: int) -> dict[str, RowArrays]:
        """Return each sparse table's device arrays for a pass over `examples` examples."""
        indptr = self._indptr.array.view(0, (examples + 1,))
        bags = Bags(indptr, self._indices.array, self._values.array, self._used.array)
        return {
            name: RowArrays(bags, table.array, self._gradients.get(name))
            for name, table in self._tables.items()
        }

    def download_gradients(self) -> dict[str, Floats]:
        """Enqueue a download of each trainable table's row gradients, and return the host arrays.

        The arrays are newly allocated with the shape [distinct ids, dim]. They hold the gradients after
        the engine's next `wait`.
        """
        gradients = {}
        for name, array in self._gradients.items():
            host = gradients[name] = np.empty((self._distinct, self._dims[name]), np.float32)
            self._engine.download(array.view(0, host.shape), host)
        return gradients

    def _allocate(self, entries: int, distinct: int) -> None:
        engine = self._engine
        dims = self._dims
        self._capacity = (-1, -1)  # nothing fits if one of these allocations fails
        self._indices = engine.staging((entries,), np.int32)
        self._values = engine.staging((entries,))
        self._tables = {name: engine.staging((distinct, dim)) for name, dim in dims.items()}
        self._gradients = {name: engine.empty((distinct, dims[name])) for name in self._trained}
        self._capacity = (entries, distinct)
