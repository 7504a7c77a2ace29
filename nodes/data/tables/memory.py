"""In-memory tables: a dict of columns, a `pandas.DataFrame`, or one row as a dict."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from nodes.data.schema import InputColumn
from nodes.data.tables.column_reader import ColumnReader
from nodes.data.tables.selection import list_names
from nodes.data.tables.table import Column, NumericColumn, Table
from nodes.errors import DataError
from paramserver.base.wording import pluralize


class ColumnsByName(Protocol):
    """The interface shared by a dict of columns and a `pandas.DataFrame`."""

    def keys(self) -> Iterable[Any]:
        """Return the column names."""

    def __getitem__(self, name: Any, /) -> Any: ...


class InMemoryTable:
    """A `TableFile` over in-memory columns. A scalar counts as a column with one row."""

    def __init__(self, columns: ColumnsByName) -> None:
        self.path = Path("data")
        self.named = True
        self._columns = {str(name): name for name in columns.keys()}  # noqa: SIM118 (not a dict)
        self._data = columns
        self.names = tuple(self._columns)

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read the given columns; see `TableFile.read`.

        Raises:
            DataError: The columns differ in length, or one is not one-dimensional.
        """
        parsed = {
            name: _to_column(name, self._data[self._columns[name]], text=name in strings)
            for name in columns
        }
        if len({len(column) for column in parsed.values()}) > 1:
            lengths = ", ".join(f"{name!r}: {len(column)}" for name, column in parsed.items())
            raise DataError(f"data: columns have different lengths ({lengths})")
        return Table(self.path, parsed)


def rows_to_columns(rows: object, known: Sequence[InputColumn]) -> dict[str, object]:
    """Transpose a list of rows, with values in the order of ``known``, to a dict of columns.

    Raises:
        DataError: ``rows`` is not a list of rows, or a row has the wrong length.
    """
    names = [column.name for column in known]
    expected = pluralize(len(names), "value") + (f": {list_names(names)}" if all(names) else "")
    if isinstance(rows, np.ndarray):
        rows = rows.tolist()
    kinds = (list, tuple, np.ndarray)
    if not isinstance(rows, kinds) or not len(rows) or not all(isinstance(r, kinds) for r in rows):
        raise DataError(f"expected a list of rows, each with {expected}")
    for number, row in enumerate(rows):
        if len(row) != len(names):
            raise DataError(
                f"row {number} has {pluralize(len(row), 'value')}, but the model expects {expected}"
            )
    return {name or str(index): [row[index] for row in rows] for index, name in enumerate(names)}


def _to_column(name: str, values: Any, *, text: bool) -> Column:
    try:
        cells = np.atleast_1d(np.asarray(values))
        if cells.dtype.kind == "U" and isinstance(values, list | tuple):
            cells = np.asarray(values, object)  # keep numpy from converting NaN to "nan"
    except ValueError:  # lists of different lengths
        raise DataError(f"data: column {name!r} must have one value per row") from None
    if cells.ndim != 1:
        raise DataError(f"data: column {name!r} has shape {list(cells.shape)}, expected [rows]")
    if cells.dtype.kind in "Mm":  # these would be read as integer nanoseconds
        raise DataError(
            f"data: column {name!r} has dtype {cells.dtype}, expected numbers or strings"
        )
    if cells.dtype.kind in "buif" and not text:
        return NumericColumn(cells.astype(np.float64))
    reader = ColumnReader(text=text, decimal=".")
    reader.append(["" if _is_missing(cell) else str(cell) for cell in cells.tolist()])
    return reader.finish()


def _is_missing(value: object) -> bool:
    """Return True for None, NaN, NaT and `pandas.NA` (whose truth value raises TypeError)."""
    try:
        return value is None or bool(value != value)
    except TypeError:
        return True
