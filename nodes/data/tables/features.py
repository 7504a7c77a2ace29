"""The columns of a table as features: numbers as they are, texts by their categories."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from nodes.data.config import drop_columns_option
from nodes.data.schema import InputColumn
from nodes.data.tables.cell_parsing import TRUTH, are_dates, is_empty, number_of
from nodes.data.tables.table import EMPTY, Column, StringColumn, Table
from nodes.errors import DataError
from paramserver.base.arrays import Doubles
from paramserver.base.wording import echo, pluralize

FLOAT32_MAX = float(np.finfo(np.float32).max)
MAX_CATEGORIES = 1000
FEW = 20
"""So many different texts are categories even if each row has its own."""
STRAY = 0.1
"""If a smaller share of a column's texts are no numbers, these are errors, not categories."""

TextKind = Literal["categories", "dates", "mostly numbers", "formatted numbers", "identifiers"]
"""What texts can be: "mostly numbers" are few among numbers, and "identifiers" tell rows apart, not kinds."""

_HELD = {
    "empty": "is empty in every row",
    "dates": "holds dates",
    "formatted numbers": "holds numbers with signs",
    "identifiers": "holds {}",
}
"""What is said of the columns from which nothing can be learned, by their kind."""
_WAYS = {
    "dates": "make numbers of dates, such as the days since the first",
    "formatted numbers": "write numbers without signs",
}
MAX_TOLD = 5

_SIGNS = re.compile(r"[$€£¥%,'\s]")


@dataclass(frozen=True, eq=False)
class _Categories:
    """A column of texts, and for each of them its place among the model's categories, or -1."""

    codes: npt.NDArray[np.int32]
    places: npt.NDArray[np.int64]
    width: int


@dataclass(frozen=True, eq=False, repr=False)
class TableFeatures:
    """A table's features [rows, features], of which ``numpy.asarray`` makes an array.

    So a large table has no second copy: rows are taken, by ``features[rows]``, before an array of them
    is made. An empty cell is NaN in a column of numbers, and none of the categories in one of texts.
    """

    parts: Sequence[Doubles | _Categories]
    rows: npt.NDArray[np.int64]
    dtype = np.dtype(np.float64)

    def __repr__(self) -> str:
        return f"<TableFeatures {list(self.shape)}>"

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def shape(self) -> tuple[int, ...]:
        """Rows and features."""
        return len(self.rows), len(self.marks)

    @property
    def marks(self) -> npt.NDArray[np.bool_]:
        """For each feature True if it marks a category."""
        widths = [part.width if isinstance(part, _Categories) else 1 for part in self.parts]
        return np.repeat([isinstance(part, _Categories) for part in self.parts], widths)

    @property
    def empty(self) -> int:
        """How many cells are empty."""
        return sum(
            int((part.codes[self.rows] == EMPTY).sum())
            if isinstance(part, _Categories)
            else int(np.isnan(part[self.rows]).sum())
            for part in self.parts
        )

    def __getitem__(self, rows: Any) -> TableFeatures:
        return replace(self, rows=self.rows[rows])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> npt.NDArray[Any]:
        found = np.zeros(self.shape, dtype or self.dtype)
        first = 0
        for part in self.parts:
            if isinstance(part, _Categories):
                places = part.places[part.codes[self.rows]]
                known = np.flatnonzero(places >= 0)
                found[known, first + places[known]] = 1.0
                first += part.width
            else:
                found[:, first] = part[self.rows]
                first += 1
        return found


def make_features(
    table: Table, names: Sequence[str], columns: Sequence[InputColumn]
) -> TableFeatures:
    """Return features of a table's columns ``names`` as a model knows them: its ``columns``.

    Texts that are none of a column's categories are told, and count as none.

    Raises:
        DataError: a cell is no number, or beyond float32, in a column of numbers; it names the line.
    """
    return TableFeatures(
        [
            read_numbers(table, name)
            if column.categories is None
            else _categories(table, name, column.categories)
            for name, column in zip(names, columns, strict=True)
        ],
        np.arange(len(table)),
    )


def read_numbers(table: Table, name: str) -> Doubles:
    """Return a column of numbers, NaN where a cell is empty.

    Raises:
        DataError: a cell is no number, or beyond float32; one line that names the row.
    """
    column = table.columns[name]
    if isinstance(column, StringColumn):
        words = [text for text in column.strings if number_of(text) is None and not is_empty(text)]
        word = (words or column.strings)[0]
        raise DataError(
            f"{table.at(row_of(column, word))}: {table.describe_column(name)} is {word!r}, not a number"
        )
    beyond = np.abs(column.values) > FLOAT32_MAX
    if beyond.any():
        row = int(beyond.argmax())
        raise DataError(
            f"{table.at(row)}: {table.describe_column(name)} is {column.values[row]!s}, not a finite float32"
        )
    return column.values


def _categories(table: Table, name: str, categories: Sequence[str]) -> _Categories:
    column = as_texts(table.columns[name])
    known = {text: place for place, text in enumerate(categories)}
    truth = {text.capitalize(): place for text, place in known.items() if text.lower() in TRUTH}
    known = truth | known  # a program's True is a file's true
    places = np.array(
        [*(known.get(text, -1) for text in column.strings), -1]
    )  # the last is EMPTY's
    codes = column.codes
    strange = (places[codes] < 0) & (codes != EMPTY)
    if strange.any():
        example = column.strings[codes[strange.argmax()]]
        echo(
            f"{table.path}: {table.describe_column(name)} has {pluralize(int(strange.sum()), 'row')} of a category "
            f"that the model does not know, such as {example!r}: they count as none"
        )
    return _Categories(codes, places, len(categories))


def as_texts(column: Column) -> StringColumn:
    """Return a column as texts; whole numbers have no fraction."""
    if isinstance(column, StringColumn):
        return column
    values, codes = np.unique(column.values, return_inverse=True)
    strings = [str(int(one)) if one.is_integer() else repr(one) for one in values.tolist()]
    places = np.where(column.missing, EMPTY, codes).astype(np.int32)
    return StringColumn(places, strings[: len(strings) - bool(column.missing.any())])


def row_of(column: StringColumn, text: str) -> int:
    """Return the first row that has a text."""
    return int((column.codes == column.strings.index(text)).argmax())


def know_columns(
    table: Table, names: Sequence[str], dropped: Sequence[str | int] = ()
) -> tuple[InputColumn, ...]:
    """Return what a model has to know of the columns that it is trained on.

    Raises:
        DataError: columns are empty, or their texts are no categories; the text names all of them, and
            the ``data.drop`` that leaves them out beside those that it has ``dropped`` before.
    """
    kinds = {name: _kind(table.columns[name]) for name in names}
    if useless := {name: kind for name, kind in kinds.items() if kind in _HELD}:
        raise _refusal(table, useless, dropped, alone=len(useless) == len(names))
    found = []
    for name, kind in kinds.items():
        column, categories = table.columns[name], None
        if kind == "mostly numbers":
            read_numbers(table, name)
        if isinstance(column, StringColumn):
            categories = tuple(sorted(column.strings))
        found.append(InputColumn(name if table.named else "", categories))
    return tuple(found)


def _kind(column: Column) -> str:
    if column.missing.all():
        return "empty"
    return classify_strings(column) if isinstance(column, StringColumn) else "numbers"


def classify_strings(column: StringColumn) -> TextKind:
    """Return what a column's texts are; only categories can be learned from."""
    strings = column.strings
    if are_dates(strings):
        return "dates"
    words = [text for text in strings if number_of(text) is None and not is_empty(text)]
    if len(strings) - len(words) > FEW and len(words) < STRAY * len(strings):
        return "mostly numbers"
    signed = sum(number_of(_SIGNS.sub("", text)) is not None for text in strings)
    if signed > FEW and 2 * signed > len(strings):
        return "formatted numbers"
    filled = len(column) - int(column.missing.sum())
    if len(strings) > MAX_CATEGORIES or (len(strings) > FEW and 2 * len(strings) > filled):
        return "identifiers"
    return "categories"


def _refusal(
    table: Table, useless: Mapping[str, str], dropped: Sequence[str | int], *, alone: bool
) -> DataError:
    """Return the error for columns of which nothing can be learned; ``alone`` if there is no other."""
    held = []
    for name, kind in list(useless.items())[:MAX_TOLD]:
        column = table.columns[name]
        says = _HELD[kind]
        if isinstance(column, StringColumn) and kind != "empty":
            strings = f"{len(column.strings):,} different texts in {len(column):,} rows"
            says = f"{says.format(strings)}, such as {column.strings[-1]!r}"
        held.append(f"{table.describe_column(name)} {says}")
    if len(useless) > MAX_TOLD:
        held.append(f"and {len(useless) - MAX_TOLD} more")
    ways = [way for kind, way in _WAYS.items() if kind in useless.values()]
    if alone:
        ways.append("add others, as there is none that can be learned from")
    else:
        option = drop_columns_option([*dropped, *map(table.key, useless)])
        ways.append(f"leave {'it' if len(useless) == 1 else 'them'} out with {option}")
    return DataError(f"{table.path}: {'; '.join(held)}: {', or '.join(ways)}")
