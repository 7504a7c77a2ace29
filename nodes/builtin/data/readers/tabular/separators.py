"""Finds out whether numbers have a decimal point or a decimal comma, and rewrites them as plain ones.

1.5 and 1,200.50 show a decimal point, and 1,5 and 1.200.000 show a decimal comma. But 7.922 and 1,039
show nothing: they are read like the other numbers of their column, or else like those of their file.
A minority of a column does not decide against the rest of the file, since it may be a typo. A number
with both separators, such as 1.200,50, is no typo, and shows what 7.922 means in its column.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.column_names import fold
from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.errors import DataError

_SPACES = r"\p{Zs}'’"
_PREFIX = r"^[\s\p{Zs}\p{Sc}(+−-]*"
_SUFFIX = r"[\s\p{Zs}\p{Sc}%)]*[\pL°/²³]*\s*$"
"""With `_PREFIX`, matches what may surround a number, as in "($12)" and "12 kg"."""


def _digits(mark: str) -> str:
    """Return a pattern for the digits and separators of a number whose decimal mark is ``mark``."""
    group = "," if mark == "." else "."
    lakhs = r"|[1-9]\d?(,\d\d)+,\d{3}" if mark == "." else ""
    whole = rf"(\d+|[1-9]\d{{0,2}}(([{group}]\d{{3}})+|([{_SPACES}]\d{{3}})+){lakhs})"
    return rf"({whole}([{mark}]\d+)?|[{mark}]\d+)([eE][+-]?\d+)?"


_NUMBER = {mark: _PREFIX + _digits(mark) + _SUFFIX for mark in ".,"}
_PLAIN = rf"^\s*[+-]?{_digits('.')}\s*$"
_TELEPHONE = r"^\s*\+?\d+( \d+){2,}\s*$"
_POINT = re.compile(r"(?m)^[+-]?(0?|\d{4,})\.\d|\.(\d\d?|\d{4,})(\D|$)")


def shows_point(numbers: str) -> bool:
    """Return True if one of the plain ``numbers``, which are one per line, shows a decimal point."""
    return _POINT.search(numbers) is not None


class Separators:
    """The decimal mark of the columns of one file or data frame.

    A late row can change how earlier ones must be read. The caller then reads the file again.

    Args:
        name: The data's name in messages to the user.
        options: Supplies `data.decimal`, and what a model knows from its training data.
        delimiter: The delimiter of a CSV file, or "" if the data has none.
    """

    def __init__(self, name: str, options: ReadOptions, delimiter: str = "") -> None:
        self._name = name
        self._options = options
        self._delimiter = delimiter
        self._shown: dict[str, set[str]] = {}
        self._in_file: set[str] = set()
        self._doubtful: dict[str, str] = {}
        self._examples: dict[str, str] = {}
        self._lead: Counter[str] = Counter()  # the cells that show a mark, less the doubtful ones
        self._with_both: set[str] = set()  # the columns in which a number has both separators
        self._used: dict[str, set[str | None]] = {}
        # The delimiters of countries that write 1.5. The others tell nothing.
        self._implies_point = delimiter in (",", " ")

    def observe(self, column: str, values: pa.Array, *, exact: bool) -> None:
        """Note what a batch of a column shows. ``exact`` is True if the column is read as text."""
        if pa.types.is_floating(values.type):
            self._show(column, ".")
        if not pa.types.is_string(values.type) or self._is_verbatim(column, exact=exact):
            return
        unseen = {".", ","} - self._shown.get(column, set())
        # After 1.5, only a comma can be news. This spares most files the search below.
        if unseen and not any(cells.contains(values, mark) for mark in unseen):
            return
        for some in (values[: cells.PROBED_CELLS], values):
            marked = some.filter(pc.match_substring_regex(some, r"\d[.,]|[.,]\d"))
            point, comma = (cells.matches(marked, _NUMBER[mark]) for mark in ".,")
            if not (point | comma).all():  # dates, versions, lists or prose
                return
        for mark, only in ((".", point & ~comma), (",", comma & ~point)):
            if only.any():
                self._show(column, mark)
                self._examples.setdefault(column, marked[int(only.argmax())].as_py())
        self._lead[column] += int((point ^ comma).sum() - (point & comma).sum())
        if cells.any_match(marked, r"\d\.\d+,\d|\d,\d+\.\d"):
            self._with_both.add(column)
        if (point & comma).any():
            self._doubtful.setdefault(column, marked[int((point & comma).argmax())].as_py())

    def mark(self, column: str) -> str | None:
        """Return a column's decimal mark, or None if nothing that is known so far decides it."""
        options = self._options
        shown = self._shown.get(column, set())
        stated = None if options.is_decimal_assumed else options.config.decimal
        if len(shown) == 1 and stated != ".":
            own = min(shown)
            is_minority = column in self._doubtful and self._lead[column] <= 0
            may_be_typo = is_minority and column not in self._with_both
            return None if may_be_typo and not stated and self._is_alone(column, own) else own
        if stated or shown:
            return stated
        trained = self._trained(column)
        is_like_training = self._delimiter == options.delimiter and (
            len(self._in_file) != 1
            or any(self._trained(name) in self._in_file for name in self._shown)
        )
        if is_like_training or not self._delimiter:
            return trained
        if not self._in_file:
            # A model's decimal commas outweigh a delimiter, except for the 7.922 of a plain CSV file.
            if trained == "," and not (
                self._implies_point and "." in self._doubtful.get(column, "")
            ):
                return ","
            return "." if self._implies_point else None
        marks = self._in_file | ({"."} if self._implies_point else set())
        return min(marks) if len(marks) == 1 else None

    def convert(self, column: str, strings: pa.Array, *, exact: bool) -> pa.Array:
        """Rewrite the numbers in a batch of a column that was observed, and keep other strings."""
        if not pa.types.is_string(strings.type) or self._is_verbatim(column, exact=exact):
            return strings
        mark = self.mark(column)
        has_comma = cells.contains(strings, ",")
        if has_comma or column in self._doubtful:
            self._used.setdefault(column, set()).add(mark or ".")
        is_mixed = len(self._shown.get(column, ())) > 1
        if (mark == "," or is_mixed) and (has_comma or cells.contains(strings, ".")):
            is_number = pc.match_substring_regex(strings, _NUMBER[","])
            plain = pc.replace_substring(pc.replace_substring(strings, ".", ""), ",", ".")
            plain = pc.replace_substring_regex(plain, rf"(\d)[{_SPACES}](\d)", r"\1\2")
            if mark == ".":
                is_number = pc.and_not(is_number, pc.match_substring_regex(strings, _NUMBER["."]))
            strings = pc.if_else(is_number, plain, strings)
        strings = ungroup(column, strings, self._options, exact=exact)
        if self._options.decimals.get(fold(column)) == ",":  # the model's pipeline expects commas
            return pc.replace_substring(strings, ".", ",")
        return strings

    def settle(self, columns: Collection[str]) -> bool:
        """Return False if some batches were converted with a wrong mark, and forget about them.

        Raises:
            DataError: Nothing shows how to read the numbers in one of ``columns``.
        """
        for column in columns:
            if column in self._doubtful and self.mark(column) is None:
                key = "--decimal " if self._options.inference else "--set data.decimal="
                advice = f"give the decimal separator (data.decimal) with {key}',' or {key}'.'"
                if len(self._shown.get(column, ())) == 1 and column in self._examples:
                    advice = (
                        f"{self._examples[column].strip():.60} is written unlike the other numbers; "
                        f"correct it, or read the column in its way with {key}','"
                    )
                raise DataError(
                    f"{self._name}: column {column!r} has numbers such as "
                    f"{self._doubtful[column].strip():.60}, whose separator may mark decimals or "
                    f"thousands: {advice}"
                )
        used = self._used
        self._used = {}
        return all(marks == {self.mark(column) or "."} for column, marks in used.items())

    @property
    def typical_delimiter(self) -> str:
        """The delimiter, if it is known to go with a decimal mark that it does not imply."""
        is_known = self._in_file or self._options.config.decimal
        return self._delimiter if is_known and (self.has_commas or not self._implies_point) else ""

    @property
    def has_commas(self) -> bool:
        """True if some column has decimal commas."""
        return self._options.config.decimal == "," or "," in map(self.mark, self._shown)

    def _trained(self, column: str) -> str:
        return "," if self._options.has_decimal_comma(column) else "."

    def _is_alone(self, column: str, mark: str) -> bool:
        """Return True if no other column has ``mark``, and one of them or the model contradicts it."""
        if any(mark in marks for name, marks in self._shown.items() if name != column):
            return False
        trained = self._trained(column)
        usual = self._options.delimiter or ","
        if fold(column) in self._options.numbers and self._delimiter in (usual, ""):
            return mark != trained
        return len(self._in_file) > 1

    def _show(self, column: str, mark: str) -> None:
        self._shown.setdefault(column, set()).add(mark)
        self._in_file.add(mark)

    def _is_verbatim(self, column: str, *, exact: bool) -> bool:
        """Return True for text such as the codes "1,2", where the file or a model implies points."""
        name = fold(column)
        is_text = exact and name not in self._options.numbers
        has_points = self._implies_point or name in self._options.texts
        return is_text and has_points and self._trained(column) == "."


def ungroup(column: str, strings: pa.Array, options: ReadOptions, *, exact: bool) -> pa.Array:
    """Remove the thousands separators from numbers such as 1,200.50 and 7 642.

    This applies to a column that a model reads as numbers, or whose cells are all numbers.
    """
    is_known = fold(column) in options.numbers
    if (exact and not is_known) or not pa.types.is_string(strings.type):
        return strings
    if not any(cells.contains(strings, one) for one in ", '\xa0\u202f\u2009’"):
        return strings
    if not is_known:
        for some in (strings[: cells.PROBED_CELLS], strings):
            present = cells.without_missing(some).drop_null()
            if not cells.matches(present, _PLAIN).all() or cells.any_match(present, _TELEPHONE):
                return strings
    plain = pc.replace_substring_regex(strings, f"[,{_SPACES}]", "")
    return pc.if_else(pc.match_substring_regex(strings, _PLAIN), plain, strings)
