"""Reads a Parquet file as a `Table`."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from nodes.data.readers.decompression import max_decompressed_size
from nodes.data.readers.extras import import_optional
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.table import Column, NumericColumn, Table, unsupported_columns_error
from nodes.errors import DataError
from paramserver.base.files import open_file, regular_file_size

BATCH_ROWS = 1024
"""Rows per read when the decoded size is not known in advance."""


class ParquetFile:
    """A `TableFile` for Parquet. The constructor reads only the schema; a pandas index is ignored.

    Raises:
        DataError: The file is missing or corrupt.
        NotReady: pyarrow is not installed.
    """

    named = True

    def __init__(self, path: Path) -> None:
        self.path = path
        with self._open() as file:
            schema = file.schema_arrow
            metadata = schema.pandas_metadata
            index = metadata.get("index_columns") if isinstance(metadata, dict) else None
            index_columns = index if isinstance(index, list) else ()
            self.names = tuple(name for name in schema.names if name not in index_columns)
            paths = [file.schema.column(column).path for column in range(len(file.schema))]
            self._delta_columns = _delta_encoded(file.metadata)
            self._dictionary_columns = tuple(  # no lists, no structs
                path for path in paths if path in self.names and path not in self._delta_columns
            )
        if len(set(self.names)) < len(self.names) or not self.names:
            raise DataError(f"{path}: has no columns, or duplicate column names")

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read the given columns; see `TableFile.read`.

        Raises:
            DataError: A column is neither numeric nor strings, or the decompression limit is
                exceeded.
        """
        arrow = import_optional("pyarrow", "Parquet files", "parquet")
        with self._open(self._dictionary_columns) as file:
            if not file.metadata.num_rows:
                raise DataError(f"{self.path}: contains no rows")
            kinds = {name: file.schema_arrow.field(name).type for name in columns}
            widths = {name: _width(arrow, kind) for name, kind in kinds.items()}
            self._check_declared_size(file.metadata, sum(widths.values()))
            unsupported = {name: str(kinds[name]) for name, width in widths.items() if not width}
            selected = [name for name in columns if name not in unsupported]
            if self._delta_columns.isdisjoint(selected):
                table = file.read(columns=selected)
            else:
                table = arrow.Table.from_batches(self._batches(file, selected))
            parsed: dict[str, Column] = {}
            for name in table.column_names:
                try:
                    parsed[name] = _convert_column(arrow, table.column(name), name in strings)
                except arrow.ArrowException:
                    unsupported[name] = str(_value_type(arrow, kinds[name]))
            if unsupported:
                raise unsupported_columns_error(str(self.path), unsupported)
            return Table(self.path, parsed)

    def _batches(self, file: Any, columns: list[str]) -> Iterator[Any]:
        """Yield batches up to the decompression limit; delta-encoded strings have no declared size."""
        total_bytes = 0
        for batch in file.iter_batches(BATCH_ROWS, columns=columns):
            total_bytes += batch.nbytes
            self._check_size(total_bytes)
            yield batch

    def _check_declared_size(self, metadata: Any, width: int) -> None:
        """Check the declared size, at ``width`` bytes per row, against the decompression limit."""
        groups = (metadata.row_group(index) for index in range(metadata.num_row_groups))
        unpacked = sum(group.total_byte_size for group in groups)
        self._check_size(max(unpacked, metadata.num_rows * width))

    def _check_size(self, decoded_size: int) -> None:
        size = regular_file_size(self.path)
        if decoded_size > max_decompressed_size(size):
            raise DataError(
                f"{self.path}: exceeds the decompression limit ({size:,} to {decoded_size:,} "
                "bytes): if you trust the file, convert it to .npz"
            )

    @contextlib.contextmanager
    def _open(self, dictionary_columns: Collection[str] = ()) -> Iterator[Any]:
        """Open the file, reading the columns in ``dictionary_columns`` as dictionary arrays."""
        parquet = import_optional("pyarrow.parquet", "Parquet files", "parquet")
        try:
            with (
                open_file(self.path) as raw,
                parquet.ParquetFile(raw, read_dictionary=dictionary_columns) as file,
            ):
                yield file
        except FileNotFoundError:
            raise DataError(f"{self.path}: no such file") from None
        except (
            *(import_optional("pyarrow", "Parquet files", "parquet").ArrowException, OSError),
            *(ValueError, LookupError, RecursionError),
        ) as error:  # what pyarrow raises for corrupt files
            reason = (isinstance(error, OSError) and error.strerror) or " ".join(str(error).split())
            raise DataError(f"{self.path}: cannot be read: {reason}") from None


def _delta_encoded(metadata: Any) -> set[str]:
    """Return the delta-encoded string columns, which pyarrow cannot read as dictionary arrays."""
    return {
        column.path_in_schema
        for group in map(metadata.row_group, range(metadata.num_row_groups))
        for column in map(group.column, range(group.num_columns))
        if any(name.endswith("BYTE_ARRAY") for name in column.encodings)
    }


def _convert_column(arrow: Any, values: Any, text: bool) -> Column:
    """Convert an Arrow column to numbers, or to the strings that a CSV file would contain."""
    types, kind = arrow.types, _value_type(arrow, values.type)
    if types.is_floating(kind) or (
        not text and (types.is_integer(kind) or types.is_boolean(kind) or types.is_decimal(kind))
    ):
        numbers = values.cast(arrow.float64(), safe=False).to_numpy()
        return NumericColumn(np.asarray(numbers, np.float64))
    reader = ColumnReader(text=text, decimal=".")
    reader.append(_to_strings(arrow, values))
    return reader.finish()


def _to_strings(arrow: Any, values: Any) -> list[str]:
    """Return a column's values as strings; equal dictionary values share one string object."""
    if arrow.types.is_dictionary(values.type):
        cells: list[str] = []
        for chunk in values.chunks:
            dictionary = _to_strings(arrow, chunk.dictionary)
            cells += [
                "" if code is None else dictionary[code] for code in chunk.indices.to_pylist()
            ]
        return cells
    if not arrow.types.is_boolean(values.type):  # str() gives "True" and "False" below
        values = values.cast(arrow.string())
    return ["" if value is None else str(value) for value in values.to_pylist()]


def _value_type(arrow: Any, kind: Any) -> Any:
    """Return an Arrow type's value type, unwrapping dictionary encoding."""
    return kind.value_type if arrow.types.is_dictionary(kind) else kind


def _width(arrow: Any, kind: Any) -> int:
    """Return the bytes per value in memory, at least 8; 0 for types without a width, such as lists."""
    if (
        arrow.types.is_null(kind)
        or arrow.types.is_string(kind)
        or arrow.types.is_large_string(kind)
    ):
        return 8
    try:
        return max(int(kind.bit_width) // 8, 8)
    except ValueError:
        return 0
