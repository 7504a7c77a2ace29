"""A column from the texts of its cells: numbers as long as all of them are."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

import numpy as np

from nodes.data.label_encoding import key_of
from nodes.data.tables.cell_parsing import EMPTY_WORDS, TRUTH, number_of
from nodes.data.tables.table import EMPTY, Column, NumericColumn, StringColumn
from paramserver.base.arrays import Doubles


class ColumnReader:
    """Takes a column's cells piece by piece.

    A column whose first cells are numbers has lost their texts when a later one is no number: then
    it is ``mixed``, and the file has to be read again with ``text`` set.
    """

    def __init__(self, *, text: bool, decimal: str) -> None:
        self._decimal = decimal
        self._numbers: list[Doubles] = []
        self._places: dict[str, int] = {}
        self._codes = array("i")
        self.text = text
        self.mixed = False
        self.plain = not text
        """True if numpy can read all cells until now: they are numbers, and none is empty."""

    def take_numbers(self, values: Doubles) -> None:
        """Take cells that numpy has read."""
        self._numbers.append(values.copy())  # its own: the piece has the other columns too

    def take(self, cells: Sequence[str]) -> None:
        """Take cells as their texts."""
        if not self.text and not self.mixed:
            values = self._parse(cells)
            if values is not None:
                self._numbers.append(values)
                return
            self.plain, self.text, self.mixed = False, True, bool(self._numbers)
        if not self.mixed:
            places = self._places
            self._codes.extend([places.setdefault(cell, len(places)) for cell in cells])

    def finish(self) -> Column:
        """Return the column: texts without space around them, whole numbers among them without .0.

        Numbers among them have a point before their fraction, whatever the file writes.
        """
        if not self.text:
            numbers, self._numbers = self._numbers, []
            return NumericColumn(np.concatenate(numbers))
        places: dict[str, int] = {}
        codes = np.empty(len(self._places), np.int32)
        for code, cell in enumerate(self._places):
            if number_of(cell, self._decimal) is not None:
                cell = cell.replace(self._decimal, ".")
            text = str(key_of(cell))
            codes[code] = places.setdefault(text, len(places)) if text else EMPTY
        return StringColumn(codes[np.frombuffer(self._codes, np.int32)], tuple(places))

    def _parse(self, cells: Sequence[str]) -> Doubles | None:
        """Return the cells as numbers, truth as 1 and 0; None if one is something else."""
        values = np.empty(len(cells))
        for row, cell in enumerate(cells):
            number = number_of(cell, self._decimal)
            if number is None:
                self.plain = False
                word = cell.strip().lower()
                number = np.nan if word in EMPTY_WORDS else TRUTH.get(word)
                if number is None:
                    return None
            elif self._decimal in cell and self._decimal != ".":
                self.plain = False
            values[row] = number
        return values
