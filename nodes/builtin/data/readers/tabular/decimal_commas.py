"""Rewrites numbers with a decimal comma, such as 1.200,50, as plain numbers.

This is how models and runs with `Reading` 1 read their data. Others use `separators`.
"""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.column_names import fold
from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from paramserver.base import echo

_GROUPED = r"^\s*[+-]?[1-9]\d{0,2}(\.\d{3})+(,\d+)?\s*$"
_FRACTION = r"^\s*[+-]?\d*,\d+([eE][+-]?\d+)?\s*$"


class DecimalCommas:
    """Converts the strings of one file or data frame whose decimal separator is a comma.

    Args:
        name: The data's name in messages to the user.
        options: Supplies `decimals`.
        grouping: False if a point never separates thousands.

    Attributes:
        has_thousands: For each column with points, whether they separate thousands.
    """

    def __init__(self, name: str, options: ReadOptions, *, grouping: bool = True) -> None:
        self._name = name
        self._decimals = options.decimals
        self._grouping = grouping
        self.has_thousands: dict[str, bool] = {}

    def convert(self, column: str, strings: pa.Array) -> pa.Array:
        """Rewrite the numbers in a batch of a column with decimal points, and keep other strings."""
        trained = self._decimals.get(fold(column))
        if trained == ",":
            return strings
        if trained == ".":
            self.has_thousands[column] = False
        if self._grouping and cells.contains(strings, "."):
            strings = self._ungroup(column, strings)
        if not cells.contains(strings, ","):
            return strings
        number = pc.match_substring_regex(strings, _FRACTION)
        return pc.if_else(number, pc.replace_substring(strings, ",", "."), strings)

    def _ungroup(self, name: str, strings: pa.Array) -> pa.Array:
        """Remove the thousands separators from numbers such as 1.200,50 and 1.200.

        The first batch in which a column has points decides for the whole column. If any of those
        points cannot be a thousands separator, as in 1.5, the column is left unchanged.
        """
        grouped = pc.match_substring_regex(strings, _GROUPED)
        if name not in self.has_thousands:
            dotted = cells.without_missing(strings)
            dotted = dotted.filter(pc.match_substring(dotted, "."))
            if not len(dotted):
                return strings
            self.has_thousands[name] = pc.sum(grouped).as_py() == len(dotted)
            if self.has_thousands[name] and not cells.any_match(strings, ","):
                cell = dotted[0].as_py()
                echo(
                    f"{self._name}: reading {cell} in column {name!r} as {cell.replace('.', '')}, "
                    "since the decimal separator is a comma (data.decimal)"
                )
        if not self.has_thousands[name]:
            return strings
        return pc.if_else(grouped, pc.replace_substring(strings, ".", ""), strings)
