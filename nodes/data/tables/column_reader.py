"""Column type inference: a column is numeric if all its cells are, otherwise it holds strings."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

import numpy as np

from nodes.data.label_encoding import label_key
from nodes.data.tables.cell_parsing import BOOLEANS, MISSING_TOKENS, parse_number
from nodes.data.tables.table import MISSING_CODE, Column, NumericColumn, StringColumn
from paramserver.base.arrays import Doubles


class ColumnReader:
    """Builds a column from chunks of cells.

    Attributes:
        text: True if the column is stored as strings.
        mixed: True if a non-numeric cell followed chunks already parsed as numbers. Their original
            strings are lost, so the file must be reread with ``text=True``.
        fast_path: True while numpy's parser can read every cell: plain numbers, none missing.
    """

    def __init__(self, *, text: bool, decimal: str) -> None:
        self._decimal = decimal
        self._numbers: list[Doubles] = []
        self._code_of: dict[str, int] = {}
        self._codes = array("i")
        self.text = text
        self.mixed = False
        self.fast_path = not text

    def append_numbers(self, values: Doubles) -> None:
        """Append values that numpy has already parsed."""
        self._numbers.append(values.copy())  # a view would keep the whole chunk alive

    def append(self, cells: Sequence[str]) -> None:
        """Append unparsed cells."""
        if not self.text and not self.mixed:
            values = self._parse(cells)
            if values is not None:
                self._numbers.append(values)
                return
            self.fast_path, self.text, self.mixed = False, True, bool(self._numbers)
        if not self.mixed:
            code_of = self._code_of
            self._codes.extend([code_of.setdefault(cell, len(code_of)) for cell in cells])

    def finish(self) -> Column:
        """Return the column. Strings are normalized: stripped, "3.0" as "3", and "1,5" as "1.5"."""
        if not self.text:
            numbers, self._numbers = self._numbers, []
            return NumericColumn(np.concatenate(numbers))
        code_of: dict[str, int] = {}
        codes = np.empty(len(self._code_of), np.int32)
        for code, cell in enumerate(self._code_of):
            if parse_number(cell, self._decimal) is not None:
                cell = cell.replace(self._decimal, ".")
            text = str(label_key(cell))
            codes[code] = code_of.setdefault(text, len(code_of)) if text else MISSING_CODE
        return StringColumn(codes[np.frombuffer(self._codes, np.int32)], tuple(code_of))

    def _parse(self, cells: Sequence[str]) -> Doubles | None:
        """Parse cells as numbers, with true and false as 1 and 0; return None if any is not numeric."""
        values = np.empty(len(cells))
        for row, cell in enumerate(cells):
            number = parse_number(cell, self._decimal)
            if number is None:
                self.fast_path = False
                word = cell.strip().lower()
                number = np.nan if word in MISSING_TOKENS else BOOLEANS.get(word)
                if number is None:
                    return None
            elif self._decimal in cell and self._decimal != ".":
                self.fast_path = False
            values[row] = number
        return values
