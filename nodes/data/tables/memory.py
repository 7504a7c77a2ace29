"""A table that a program holds: a dict of columns, a pandas.DataFrame, or one row as a dict."""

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
    """What a dict of columns and a data frame have in common."""

    def keys(self) -> Iterable[Any]:
        """Return the columns' names."""

    def __getitem__(self, name: Any, /) -> Any: ...


class TableInMemory:
    """A `TableFile` of columns by name; a single value is a column of one row."""

    def __init__(self, columns: ColumnsByName) -> None:
        self.path = Path("data")
        self.named = True
        self._columns = {str(name): name for name in columns.keys()}  # noqa: SIM118 (a frame's rows)
        self._data = columns
        self.names = tuple(self._columns)

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Return some of the columns.

        Raises:
            DataError: they are not equally long, or have more than one dimension.
        """
        found = {
            name: _column(name, self._data[self._columns[name]], text=name in strings)
            for name in columns
        }
        if len({len(column) for column in found.values()}) > 1:
            lengths = ", ".join(f"{name!r} {len(column)}" for name, column in found.items())
            raise DataError(f"data: its columns are not equally long: {lengths}")
        return Table(self.path, found)


def columns_of(rows: object, known: Sequence[InputColumn]) -> dict[str, object]:
    """Return rows of values as columns by name; the values are in the order of the ``known`` columns.

    Raises:
        DataError: these are no rows, or one has another number of values; the text names the columns.
    """
    names = [column.name for column in known]
    wanted = pluralize(len(names), "value") + (f": {list_names(names)}" if all(names) else "")
    if isinstance(rows, np.ndarray):
        rows = rows.tolist()
    kinds = (list, tuple, np.ndarray)
    if not isinstance(rows, kinds) or not len(rows) or not all(isinstance(r, kinds) for r in rows):
        raise DataError(f"the features are no rows: give a list of rows, each of {wanted}")
    for number, row in enumerate(rows):
        if len(row) != len(names):
            raise DataError(
                f"row {number} has {pluralize(len(row), 'value')}, but the model takes {wanted}"
            )
    return {name or str(place): [row[place] for row in rows] for place, name in enumerate(names)}


def _column(name: str, values: Any, *, text: bool) -> Column:
    try:
        cells = np.atleast_1d(np.asarray(values))
        if cells.dtype.kind == "U" and isinstance(values, list | tuple):
            cells = np.asarray(values, object)  # among texts, numpy makes a text of NaN
    except ValueError:  # lists of different lengths
        raise DataError(f"data: column {name!r} must be one value a row") from None
    if cells.ndim != 1:
        raise DataError(f"data: column {name!r} is {list(cells.shape)}: it must be one value a row")
    if cells.dtype.kind in "Mm":  # which would count as nanoseconds
        raise DataError(f"data: column {name!r} holds {cells.dtype}, neither numbers nor texts")
    if cells.dtype.kind in "buif" and not text:
        return NumericColumn(cells.astype(np.float64))
    reader = ColumnReader(text=text, decimal=".")
    reader.take(["" if _is_missing(one) else str(one) for one in cells.tolist()])
    return reader.finish()


def _is_missing(value: object) -> bool:
    """Return True for None, NaN and NaT, which equal nothing, and for pandas.NA, which cannot say."""
    try:
        return value is None or bool(value != value)
    except TypeError:
        return True
