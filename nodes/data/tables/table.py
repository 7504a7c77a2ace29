"""A table of named columns in memory, whatever file it came from."""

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
EMPTY = -1
"""The code of an empty cell in a column of texts."""


@dataclass(frozen=True, eq=False)
class NumericColumn:
    """A column of numbers: float64 [rows], NaN where a cell is empty."""

    values: Doubles

    def __len__(self) -> int:
        return len(self.values)

    @property
    def missing(self) -> npt.NDArray[np.bool_]:
        """For each row True if its cell is empty."""
        return np.isnan(self.values)

    def take(self, rows: npt.NDArray[np.int64]) -> NumericColumn:
        """Return the column of some of the rows."""
        return NumericColumn(self.values[rows])


@dataclass(frozen=True, eq=False)
class StringColumn:
    """A column of texts: ``codes`` has each row's place in ``strings``, `EMPTY` for an empty cell.

    ``strings`` are all different.
    """

    codes: npt.NDArray[np.int32]
    strings: Sequence[str]

    def __len__(self) -> int:
        return len(self.codes)

    @property
    def missing(self) -> npt.NDArray[np.bool_]:
        """For each row True if its cell is empty."""
        missing: npt.NDArray[np.bool_] = self.codes == EMPTY
        return missing

    def take(self, rows: npt.NDArray[np.int64]) -> StringColumn:
        """Return the column of some of the rows; a text that none of them has stays known."""
        return StringColumn(self.codes[rows], self.strings)


Column = NumericColumn | StringColumn


def unique_names(cells: Sequence[str]) -> tuple[str, ...]:
    """Return names for columns: a missing one and a second of one name are named as pandas does."""
    found: dict[str, int] = {}
    for place, cell in enumerate(cells):
        name = stem = cell.strip() or f"{UNNAMED_PREFIX}{place}"
        number = 0
        while name in found:
            number += 1
            name = f"{stem}.{number}"
        found[name] = place
    return tuple(found)


@dataclass(frozen=True, eq=False, repr=False)
class Table:
    """The columns of a file by name, in its order, all equally long.

    If the file does not name its columns, ``named`` is False and the names are their indices from 0.
    ``lines`` has the number of each row's line in the file, if it has lines, and ``decimal`` is what
    stands there before a number's fraction.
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
        """Return the table of some of the rows."""
        columns = {name: column.take(rows) for name, column in self.columns.items()}
        lines = array("q", (self.lines[row] for row in rows)) if self.lines is not None else None
        return replace(self, columns=columns, lines=lines)

    def at(self, row: int) -> str:
        """Name a row in an error."""
        place = f"line {self.lines[row]}" if self.lines is not None else f"row {row}"
        return f"{self.path}: {place}"

    def describe_column(self, name: str) -> str:
        """Name a column in an error."""
        return f"column {name!r}" if self.named else f"column {name}"

    def key(self, name: str) -> str | int:
        """Return a column as a key of the recipe names it."""
        return name if self.named else int(name)


def unreadable(where: str, kinds: Mapping[str, str]) -> DataError:
    """Return the error for columns that hold neither numbers nor texts, but values of other kinds."""
    held = ", ".join(f"column {name!r} holds {kind}" for name, kind in kinds.items())
    return DataError(
        f"{where}: {held}, neither a number nor a text: leave {'it' if len(kinds) == 1 else 'them'} "
        f"out with {drop_columns_option(kinds)}"
    )
