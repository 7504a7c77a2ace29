"""Presents a model's weights as the slices of a checkpoint, so that shards load them like any other."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.base import Floats
from paramserver.checkpoint.messages import SliceFile, StoredSlice
from paramserver.checkpoint.rows import MappedRows
from paramserver.checkpoint.slices import files
from paramserver.checkpoint.tensors import Tensors, encode_tensors
from paramserver.config import KEY_BYTES, RowBlock, TableSpec
from paramserver.shard import WEIGHTS_TENSOR, warm_records


class WarmStart:
    """The slices of a run that starts from a model, with fresh optimizer state. All calls block.

    Args:
        spec: The run's table.
        weights: The model's dense weights, float32 [size].
        rows: The model's sparse tables. Each is used only if ``spec`` has a sparse table with the same
            name and dimension. The run's other sparse tables start empty.

    Attributes:
        slices: The manifest entry of each slice. The files have no size or hash, as they are made on
            demand.
    """

    def __init__(self, spec: TableSpec, weights: Floats, rows: Mapping[str, MappedRows]) -> None:
        self._spec, self._weights, self._rows = spec, weights, rows
        self._starts: dict[tuple[int, int], int] = {}  # of each file's rows in their model table
        self.slices = [StoredSlice(0, 0, [SliceFile(0, "", 0, 0)]) for _ in range(spec.slices)]
        for store, (name, table) in enumerate(spec.sparse_tables):
            if name not in rows or rows[name].dim != table.dim:
                continue
            offsets = rows[name].offsets(spec.slices)
            per_file = max(files.FILE_BYTES // (KEY_BYTES + 4 * table.width), 1)
            for index, stored in enumerate(self.slices):
                for start in range(offsets[index], stop := offsets[index + 1], per_file):
                    self._starts[index, len(stored.files)] = start
                    stored.files.append(SliceFile(0, "", store, min(per_file, stop - start)))

    def read(self, index: int, number: int, file: SliceFile) -> bytes:
        """Return the content of a file."""
        bounds = self._spec.bounds
        tensors: Tensors = {WEIGHTS_TENSOR: self._weights[bounds[index] : bounds[index + 1]]}
        if number:
            (name, table), start = self._spec.sparse_tables[file.store], self._starts[index, number]
            block = self._rows[name].read(start, start + file.rows)
            tensors = files.row_file_tensors(RowBlock(block.keys, warm_records(table, block)))
        return b"".join(encode_tensors(tensors))
