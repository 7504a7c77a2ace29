"""Presents a model's weights as the slices of a checkpoint, so that shards load them like any other."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.base import Floats
from paramserver.checkpoint.messages import SliceFile, StoredSlice
from paramserver.checkpoint.rows import MappedRows
from paramserver.checkpoint.runs.optimizer_state import OptimizerState
from paramserver.checkpoint.slices import files
from paramserver.checkpoint.tensors import encode_tensors
from paramserver.config import KEY_BYTES, RowBlock, TableSpec
from paramserver.shard import WEIGHTS_TENSOR, counter_stores, store_widths


class WarmStart:
    """Presents a trained model as the files of a checkpoint, so that the shards can load it.

    All methods block.

    Args:
        spec: The run's table.
        weights: The model's dense weights, float32 [size].
        rows: The model's sparse tables. Each is used only if ``spec`` has a sparse table with the same
            name and dimension. The run's other sparse tables start empty.
        state: The state that the run takes over. All other state is fresh.

    Attributes:
        slices: The manifest entry of each slice. The files have no size or hash, as they are made on
            demand.
    """

    def __init__(
        self,
        spec: TableSpec,
        weights: Floats,
        rows: Mapping[str, MappedRows],
        state: OptimizerState,
    ) -> None:
        self._spec = spec
        self._weights = weights
        self._state = state
        self._stores = {
            store: rows[name]
            for store, (name, table) in enumerate(spec.sparse_tables)
            if name in rows and rows[name].dim == table.dim
        }
        for name, store in counter_stores(spec).items():
            if (counters := state.counters(name)) is not None:
                self._stores[store] = counters
        self._starts: dict[tuple[int, int], int] = {}  # of each file's rows in their model table
        self.slices = [StoredSlice(0, 0, [SliceFile(0, "", 0, 0)]) for _ in range(spec.slices)]
        for store, source in self._stores.items():
            offsets = source.offsets(spec.slices)
            per_file = max(files.FILE_BYTES // (KEY_BYTES + 4 * store_widths(spec)[store]), 1)
            for index, stored in enumerate(self.slices):
                stop = offsets[index + 1]
                for start in range(offsets[index], stop, per_file):
                    self._starts[index, len(stored.files)] = start
                    stored.files.append(SliceFile(0, "", store, min(per_file, stop - start)))

    def read(self, index: int, number: int, file: SliceFile) -> bytes:
        """Build and return the content of file ``number`` of slice ``index`` from the model."""
        if not number:
            span = slice(*self._spec.bounds[index : index + 2])
            tensors = {WEIGHTS_TENSOR: self._weights[span], **self._state.dense_tensors(span)}
            return b"".join(encode_tensors(tensors))
        start = self._starts[index, number]
        block = self._stores[file.store].read(start, start + file.rows)
        if file.store < len(self._spec.rows):
            name, table = self._spec.sparse_tables[file.store]
            block = RowBlock(block.keys, self._state.records(name, table, block))
        return b"".join(encode_tensors(files.row_file_tensors(block)))
