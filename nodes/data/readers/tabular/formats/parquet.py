"""Reads a Parquet file with DuckDB."""

from __future__ import annotations

import glob
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from nodes.data.error_messages import translate_file_errors
from nodes.data.readers.decompression import max_decompressed_size
from nodes.data.readers.tabular import engine
from nodes.data.readers.tabular.nested import Leaf, find_leaves
from nodes.data.readers.tabular.parts import ReadOptions, Reject, unique_names
from nodes.errors import DataError
from paramserver.base.files import open_file, regular_file_size


class ParquetFile:
    """A `Part` for Parquet. The constructor reads only the footer; a pandas index is ignored.

    Raises:
        DataError: The file is missing or corrupt.
    """

    named = True

    def __init__(self, path: Path, options: ReadOptions) -> None:
        self.name = str(path)
        self._path = path
        # Arrow reads the footer because DuckDB renames columns that differ only in case.
        with translate_file_errors(path), open_file(path) as file:
            self._size = regular_file_size(path)
            try:
                schema = pq.read_schema(file)
                metadata = schema.pandas_metadata
            except (pa.ArrowException, ValueError, RecursionError) as error:
                raise self._unreadable(error) from None
        index = metadata.get("index_columns") if isinstance(metadata, dict) else None
        columns = zip(unique_names(schema.names), schema.types, strict=True)
        self._leaves = {
            name: leaf
            for name, leaf in find_leaves(self.name, columns, flatten=options.flatten).items()
            if not (isinstance(index, list) and leaf.keys[0] in index)
        }
        self.names = tuple(self._leaves)
        if not self.names:
            raise DataError(f"{path}: has no columns")

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the rows; see `Part.scan`."""
        names = list(columns or self.names[:1])
        path = engine.literal(glob.escape(str(self._path.absolute())))
        leaves = [self._leaves[name] for name in names]
        roots = {root: at for at, root in enumerate({leaf.indices[0] for leaf in leaves})}
        selected = ", ".join(f"#{root + 1}" for root in roots)
        query = f"SELECT {selected} FROM read_parquet({path}, hive_partitioning = false)"
        decoded = 0
        with engine.connect() as connection:
            try:
                for batch in engine.stream(connection, query):
                    decoded += max(batch.nbytes, 8 * batch.num_rows * batch.num_columns)
                    if decoded > (limit := max_decompressed_size(self._size)):
                        raise DataError(
                            f"{self.name}: exceeds the decompression limit of {limit:,} bytes: if "
                            "you trust the file, pass it to paramserver.train as an Arrow table"
                        )
                    values = [_read(leaf, batch[roots[leaf.indices[0]]]) for leaf in leaves]
                    yield pa.record_batch(values, names)
            except duckdb.Error as error:
                raise self._unreadable(error) from None

    def locate(self, row: int) -> str:
        """Return the row's zero-based position."""
        return f"row {row}"

    def _unreadable(self, error: Exception) -> DataError:
        return DataError(f"{self.name}: cannot be read: {engine.summarize(error)}")


def _read(leaf: Leaf, column: pa.Array) -> pa.Array:
    values = leaf.read(column)
    # DuckDB reads durations as integers without a unit.
    return values.cast(leaf.type) if pa.types.is_duration(leaf.type) else values
