"""An in-memory table of named columns, independent of the file format."""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from nodes.data.config import drop_columns_option
from nodes.errors import DataError
from paramserver.base.arrays import Doubles

UNNAMED_PREFIX = "Unnamed: "
MISSING_CODE = -1
"""The code of a missing value in a `StringColumn`."""


@dataclass(frozen=True, eq=False)
class NumericColumn:
    """A numeric column.

    Attributes:
        values: float64 [rows], with NaN for missing values.
    """

    values: Doubles

    def __len__(self) -> int:
        return len(self.values)

    @property
    def missing(self) -> npt.NDArray[np.bool_]:
        """A mask [rows] of the missing values."""
        return np.isnan(self.values)

    def take(self, rows: npt.NDArray[np.int64]) -> NumericColumn:
        """Return a column with only the given rows."""
        return NumericColumn(self.values[rows])


@dataclass(frozen=True, eq=False)
class StringColumn:
    """A dictionary-encoded string column.

    Attributes:
        codes: Each row's index into ``strings``, or `MISSING_CODE`.
        strings: The distinct values.
    """

    codes: npt.NDArray[np.int32]
    strings: Sequence[str]

    def __len__(self) -> int:
        return len(self.codes)

    @property
    def missing(self) -> npt.NDArray[np.bool_]:
        """A mask [rows] of the missing values."""
        missing: npt.NDArray[np.bool_] = self.codes == MISSING_CODE
        return missing

    def take(self, rows: npt.NDArray[np.int64]) -> StringColumn:
        """Return a column with only the given rows; ``strings`` is unchanged."""
        return StringColumn(self.codes[rows], self.strings)


Column = NumericColumn | StringColumn


def unique_names(cells: Sequence[str]) -> tuple[str, ...]:
    """Make header names unique as pandas does: "Unnamed: 3" for a blank, "a.1" for a duplicate."""
    names: dict[str, int] = {}
    for index, cell in enumerate(cells):
        name = stem = cell.strip() or f"{UNNAMED_PREFIX}{index}"
        number = 0
        while name in names:
            number += 1
            name = f"{stem}.{number}"
        names[name] = index
    return tuple(names)


@dataclass(frozen=True, eq=False, repr=False)
class Table:
    """Named columns of equal length, read from a file.

    Attributes:
        path: The file, for messages.
        columns: The columns by name.
        named: False if the file has no header; the names are then "0", "1", ….
        lines: The line number of each row, if the format has lines.
        decimal: The file's decimal separator.
    """

    path: Path
    columns: Mapping[str, Column]
    named: bool = True
    lines: array[int] | None = None
    decimal: str = "."

    def __repr__(self) -> str:
        return f"<Table {self.path}: {len(self):,} rows, {len(self.columns)} columns>"

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def take(self, rows: npt.NDArray[np.int64]) -> Table:
        """Return a table with only the given rows."""
        columns = {name: column.take(rows) for name, column in self.columns.items()}
        lines = array("q", (self.lines[row] for row in rows)) if self.lines is not None else None
        return replace(self, columns=columns, lines=lines)

    def locate_row(self, row: int) -> str:
        """Return "file: line N" (or "file: row N") for an error message."""
        position = f"line {self.lines[row]}" if self.lines is not None else f"row {row}"
        return f"{self.path}: {position}"

    def describe_column(self, name: str) -> str:
        """Return "column 'name'" (or "column N") for a message."""
        return f"column {name!r}" if self.named else f"column {name}"

    def key(self, name: str) -> str | int:
        """Return a column as a configuration value: its name, or its index if there is no header."""
        return name if self.named else int(name)


def unsupported_columns_error(location: str, kinds: Mapping[str, str]) -> DataError:
    """Return the error for columns of unsupported types; ``kinds`` describes each column's type."""
    problems = ", ".join(f"column {name!r} contains {kind}" for name, kind in kinds.items())
    return DataError(
        f"{location}: {problems}, expected numbers or strings: drop "
        f"{'it' if len(kinds) == 1 else 'them'} with {drop_columns_option(kinds)}"
    )
