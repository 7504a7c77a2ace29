"""Reads a Parquet file with DuckDB."""

from __future__ import annotations

import base64
import glob
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.readers.decompression import max_decompressed_size
from nodes.builtin.data.readers.tabular import database
from nodes.builtin.data.readers.tabular.nested import LeafColumn, find_leaves, is_categorical
from nodes.builtin.data.readers.tabular.parts import ReadOptions, Reject, unique_names
from nodes.errors import DataError
from paramserver.base import open_file, regular_file_size

MIN_VALUE_BYTES = 4
"""The bytes that each element of a list counts toward the decompression limit, even if it is null."""


class ParquetFile:
    """A `PartReader` for Parquet. The constructor reads only the footer; a pandas index is ignored.

    Attributes:
        categorical: The columns whose type declared categories when the file was written.

    Raises:
        DataError: The file is missing or corrupt.
    """

    named = True

    def __init__(self, path: Path, options: ReadOptions) -> None:
        self.name = str(path)
        self._path = path
        # Arrow reads the footer because DuckDB renames columns that differ only in case.
        with translate_file_errors(path), open_file(path) as file:
            self._limit = max_decompressed_size(regular_file_size(path))
            try:
                reader = pq.ParquetFile(file)
                schema = reader.schema_arrow
                self._declared = _declared_sizes(reader.metadata, schema)
                metadata = schema.pandas_metadata
                written = _written_schema(reader)
            except (pa.ArrowException, ValueError, RecursionError) as error:
                raise self._unreadable(error) from None
        # Values of a fixed size need no measuring, which would take seconds in a wide file.
        self._measured = {
            root: 0 for root, t in enumerate(schema.types) if pa.types.is_primitive(t)
        }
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
        columns = zip(unique_names(written.names), written.types, strict=True)
        leaves = find_leaves(self.name, columns, flatten=options.flatten)
        self.categorical = {name for name, leaf in leaves.items() if is_categorical(leaf.type)}

    def scan(
        self, columns: Sequence[str], reject: Reject, exact: Collection[str]
    ) -> Iterator[pa.RecordBatch]:
        """Yield the given ``columns`` of the Parquet file as Arrow batches."""
        names = list(columns or self.names[:1])
        path = database.literal(glob.escape(str(self._path.absolute())))
        leaves = [self._leaves[name] for name in names]
        roots = {root: at for at, root in enumerate({leaf.indices[0] for leaf in leaves})}
        scan = f"read_parquet({path}, hive_partitioning = false)"
        self._check_size(scan, roots)
        query = f"SELECT {', '.join(f'#{root + 1}' for root in roots)} FROM {scan}"
        decoded = 0
        with database.connect() as connection:
            try:
                for batch in database.stream(connection, query):
                    decoded += max(batch.nbytes, 8 * batch.num_rows * batch.num_columns)
                    if decoded > self._limit:
                        raise self._too_large()
                    values = [_read(leaf, batch[roots[leaf.indices[0]]]) for leaf in leaves]
                    yield pa.record_batch(values, names)
            except duckdb.Error as error:
                raise self._unreadable(error) from None

    def locate(self, row: int) -> str:
        """Describe where the row with this zero-based index is, for use in error messages."""
        return f"row {row}"

    def _check_size(self, scan: str, roots: Collection[int]) -> None:
        """Raise `DataError` if the columns ``roots`` would be too large once they are decompressed.

        The Parquet footer does not tell how often a dictionary's strings repeat, so DuckDB adds up
        their lengths without copying them. DuckDB's memory limit protects against a footer that
        understates sizes.
        """
        if sum(self._declared[root] for root in roots) > self._limit:
            raise self._too_large()
        if new := [root for root in roots if root not in self._measured]:
            try:
                with database.connect_limited(self._limit) as connection:
                    relation = connection.sql(f"FROM {scan}")
                    names = relation.columns
                    types = relation.types
                    sizes = [_length(database.identifier(names[root]), types[root]) for root in new]
                    sums = ", ".join(f"coalesce(sum({size}), 0)" for size in sizes)
                    self._measured |= zip(new, relation.aggregate(sums).fetchall()[0], strict=True)
            except duckdb.OutOfMemoryException:
                raise self._too_large() from None
            except duckdb.Error as error:
                raise self._unreadable(error) from None
        if sum(self._measured[root] for root in roots) > self._limit:
            raise self._too_large()

    def _too_large(self) -> DataError:
        return DataError(
            f"{self.name}: exceeds the decompression limit of {self._limit:,} bytes: if you trust "
            "the file, pass it to paramserver.train as an Arrow table"
        )

    def _unreadable(self, error: Exception) -> DataError:
        return DataError(f"{self.name}: cannot be read: {database.summarize(error)}")


def _written_schema(reader: pq.ParquetFile) -> pa.Schema:
    """Return the Arrow types from which a file was written, if its writer has recorded them.

    Arrow's reader restores only the dictionaries of strings, and not those of integer codes.
    """
    encoded = (reader.metadata.metadata or {}).get(b"ARROW:schema")
    return pa.ipc.read_schema(pa.py_buffer(base64.b64decode(encoded))) if encoded else pa.schema([])


def _declared_sizes(footer: pq.FileMetaData, schema: pa.Schema) -> list[int]:
    """Return a lower bound on the decoded bytes of each top-level column."""
    owners = [root for root, kind in enumerate(schema.types) for _ in range(_count_chunks(kind))]
    sizes = [0] * len(schema)
    for group in map(footer.row_group, range(footer.num_row_groups)):
        for index, root in enumerate(owners):
            sizes[root] += MIN_VALUE_BYTES * max(group.column(index).num_values, group.num_rows)
    return sizes


def _count_chunks(kind: pa.DataType) -> int:
    """Return the number of Parquet columns that store an Arrow type."""
    kind = getattr(kind, "storage_type", kind)
    return sum(_count_chunks(kind.field(index).type) for index in range(kind.num_fields)) or 1


def _length(value: str, kind: Any) -> str:
    """Return an SQL expression for the size in bytes of the strings and lists inside ``value``.

    ``value`` is an SQL expression of the DuckDB type ``kind``.
    """
    match kind.id:
        case "varchar":
            return f"strlen({value})"
        case "blob":
            return f"octet_length({value})"
        case "list":
            return _list_length(value, kind.children[0][1])
        case "map":
            (_, keys), (_, values) = kind.children
            parts = [
                _list_length(f"map_keys({value})", keys),
                _list_length(f"map_values({value})", values),
            ]
        case "struct":
            parts = [
                _length(f"struct_extract_at({value}, {index})", field)
                for index, (_, field) in enumerate(kind.children, 1)
            ]
        case _:
            return "0"
    return f"list_sum([{', '.join(parts)}])"


def _list_length(value: str, element: Any) -> str:
    total = f"{MIN_VALUE_BYTES} * len({value})"
    size = _length("x", element)
    if size == "0":
        return total
    return f"{total} + coalesce(list_sum(list_transform({value}, lambda x: {size})), 0)"


def _read(leaf: LeafColumn, column: pa.Array) -> pa.Array:
    values = leaf.read(column)
    # DuckDB reads durations as integers without a unit.
    return values.cast(leaf.type) if pa.types.is_duration(leaf.type) else values
