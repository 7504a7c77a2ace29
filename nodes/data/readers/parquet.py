"""A Parquet file as a table of named columns."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from nodes.data.readers.decompression import most_unpacked
from nodes.data.readers.extras import need
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.table import Column, NumericColumn, Table, unreadable
from nodes.errors import DataError
from paramserver.base.files import open_file, regular_file_size

BATCH = 1024
"""Rows that are read together where their size is not known before."""


class ParquetFile:
    """A Parquet file of which the schema has been read; an index that pandas wrote is left out.

    Raises:
        DataError: it is missing or damaged; one line that names it.
        NotReady: pyarrow is not installed.
    """

    named = True

    def __init__(self, path: Path) -> None:
        self.path = path
        with self._open() as file:
            schema = file.schema_arrow
            notes = schema.pandas_metadata
            index = notes.get("index_columns") if isinstance(notes, dict) else None
            left_out = index if isinstance(index, list) else ()
            self.names = tuple(name for name in schema.names if name not in left_out)
            paths = [file.schema.column(place).path for place in range(len(file.schema))]
            self._deltas = _delta_encoded(file.metadata)
            self._flat = tuple(  # no lists, no structs
                path for path in paths if path in self.names and path not in self._deltas
            )
        if len(set(self.names)) < len(self.names) or not self.names:
            raise DataError(f"{path}: has no columns, or two of one name")

    def __repr__(self) -> str:
        return f"<ParquetFile {self.path}: {len(self.names)} columns>"

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read some of the columns; ``strings`` are those that must come as texts if they hold numbers.

        Raises:
            DataError: a column holds neither numbers nor texts, or the file would grow too much.
        """
        arrow = need("pyarrow", "Parquet files", "parquet")
        with self._open(self._flat) as file:
            if not file.metadata.num_rows:
                raise DataError(f"{self.path}: holds no rows")
            kinds = {name: file.schema_arrow.field(name).type for name in columns}
            widths = {name: _width(arrow, kind) for name, kind in kinds.items()}
            self._check_growth(file.metadata, sum(widths.values()))
            others = {name: str(kinds[name]) for name, width in widths.items() if not width}
            wanted = [name for name in columns if name not in others]
            if self._deltas.isdisjoint(wanted):
                table = file.read(columns=wanted)
            else:
                table = arrow.Table.from_batches(self._batches(file, wanted))
            found: dict[str, Column] = {}
            for name in table.column_names:
                try:
                    found[name] = _converted(arrow, table.column(name), name in strings)
                except arrow.ArrowException:
                    others[name] = str(_held(arrow, kinds[name]))
            if others:
                raise unreadable(str(self.path), others)
            return Table(self.path, found)

    def _batches(self, file: Any, columns: list[str]) -> Iterator[Any]:
        """Read some rows after the other: what texts with a common beginning take is not known before.

        Raises:
            DataError: they take too much.
        """
        taken = 0
        for batch in file.iter_batches(BATCH, columns=columns):
            taken += batch.nbytes
            self._check(taken)
            yield batch

    def _check_growth(self, metadata: Any, width: int) -> None:
        """Check what the file says of its size in memory, where a row takes ``width`` bytes.

        Raises:
            DataError: a small file would fill the memory.
        """
        groups = (metadata.row_group(place) for place in range(metadata.num_row_groups))
        unpacked = sum(group.total_byte_size for group in groups)
        self._check(max(unpacked, metadata.num_rows * width))

    def _check(self, grown: int) -> None:
        size = regular_file_size(self.path)
        if grown > most_unpacked(size):
            raise DataError(
                f"{self.path}: would grow from {size:,} to {grown:,} bytes: save it as .npz if it is "
                "what you expect"
            )

    @contextlib.contextmanager
    def _open(self, codes: Collection[str] = ()) -> Iterator[Any]:
        """Open the file; the texts of the columns in ``codes`` are read as codes."""
        parquet = need("pyarrow.parquet", "Parquet files", "parquet")
        try:
            with (
                open_file(self.path) as raw,
                parquet.ParquetFile(raw, read_dictionary=codes) as file,
            ):
                yield file
        except FileNotFoundError:
            raise DataError(f"{self.path}: no such file") from None
        except (
            *(need("pyarrow", "Parquet files", "parquet").ArrowException, OSError),
            *(ValueError, LookupError, RecursionError),
        ) as error:  # all that pyarrow makes of damaged files
            why = (isinstance(error, OSError) and error.strerror) or " ".join(str(error).split())
            raise DataError(f"{self.path}: cannot be read: {why}") from None


def _delta_encoded(metadata: Any) -> set[str]:
    """Return the columns whose texts are differences: pyarrow cannot read these as codes."""
    return {
        column.path_in_schema
        for group in map(metadata.row_group, range(metadata.num_row_groups))
        for column in map(group.column, range(group.num_columns))
        if any(name.endswith("BYTE_ARRAY") for name in column.encodings)
    }


def _converted(arrow: Any, values: Any, text: bool) -> Column:
    """Return a column as numbers, or as the texts that a CSV file would have."""
    types, kind = arrow.types, _held(arrow, values.type)
    if types.is_floating(kind) or (
        not text and (types.is_integer(kind) or types.is_boolean(kind) or types.is_decimal(kind))
    ):
        numbers = values.cast(arrow.float64(), safe=False).to_numpy()
        return NumericColumn(np.asarray(numbers, np.float64))
    reader = ColumnReader(text=text, decimal=".")
    reader.take(_cells(arrow, values))
    return reader.finish()


def _cells(arrow: Any, values: Any) -> list[str]:
    """Return the texts of a column's cells; those of one code are one object."""
    if arrow.types.is_dictionary(values.type):
        cells: list[str] = []
        for chunk in values.chunks:
            known = _cells(arrow, chunk.dictionary)
            cells += ["" if code is None else known[code] for code in chunk.indices.to_pylist()]
        return cells
    if not arrow.types.is_boolean(values.type):  # whose texts are True and False in Python
        values = values.cast(arrow.string())
    return ["" if value is None else str(value) for value in values.to_pylist()]


def _held(arrow: Any, kind: Any) -> Any:
    """Return the type of a column's values, whether or not they are read as codes."""
    return kind.value_type if arrow.types.is_dictionary(kind) else kind


def _width(arrow: Any, kind: Any) -> int:
    """Return the bytes that a cell takes in memory, 8 at least; 0 if none is fixed, as for lists."""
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
