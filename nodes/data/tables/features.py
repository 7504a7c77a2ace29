"""Encodes table columns as features: numeric columns as they are, string columns one-hot."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from nodes.data.config import drop_columns_option
from nodes.data.schema import InputColumn
from nodes.data.tables.cell_parsing import BOOLEANS, is_missing_token, mostly_dates, parse_number
from nodes.data.tables.table import MISSING_CODE, Column, StringColumn, Table
from nodes.errors import DataError
from paramserver.base.arrays import Doubles
from paramserver.base.wording import echo, pluralize

FLOAT32_MAX = float(np.finfo(np.float32).max)
MAX_CATEGORIES = 1000
FEW_CATEGORIES = 20
"""Up to this many distinct strings are never treated as identifiers or malformed numbers."""
MAX_NON_NUMERIC_FRACTION = 0.1
"""If a smaller fraction of a column's distinct strings is non-numeric, those are errors."""

StringKind = Literal["categories", "dates", "mostly numbers", "formatted numbers", "identifiers"]
"""The inferred type of a string column. Only "categories" can be used as features."""

_PROBLEMS = {
    "empty": "is empty in every row",
    "dates": "contains dates",
    "formatted numbers": "contains numbers with symbols or separators",
    "identifiers": "looks like an ID or free text ({})",
}
"""How the error message describes each kind of unusable column."""
_FIXES = {
    "dates": "convert dates to numbers, such as days since a start date",
    "formatted numbers": "remove the symbols and separators from numbers",
}
MAX_LISTED_COLUMNS = 5

_NUMBER_SYMBOLS = re.compile(r"[$€£¥%,'\s]")


@dataclass(frozen=True, eq=False)
class _Categories:
    """A categorical column before one-hot encoding.

    Attributes:
        codes: Each row's index into the column's distinct strings.
        indices: The model's category index for each distinct string, or -1 if it is unknown.
        width: The number of categories in the model.
    """

    codes: npt.NDArray[np.int32]
    indices: npt.NDArray[np.int64]
    width: int


@dataclass(frozen=True, eq=False, repr=False)
class TableFeatures:
    """A lazy [rows, features] view of a table; ``numpy.asarray`` materializes it.

    Selecting rows with ``features[rows]`` copies no data, so a large table is never duplicated. A
    missing number is NaN, and a missing category is all zeros.

    Attributes:
        columns: The numeric and categorical columns, in feature order.
        rows: The indices of the selected rows.
    """

    columns: Sequence[Doubles | _Categories]
    rows: npt.NDArray[np.int64]
    dtype = np.dtype(np.float64)

    def __repr__(self) -> str:
        return f"<TableFeatures {list(self.shape)}>"

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (rows, features)."""
        return len(self.rows), len(self.one_hot)

    @property
    def one_hot(self) -> npt.NDArray[np.bool_]:
        """A mask [features] of the one-hot features."""
        widths = [column.width if isinstance(column, _Categories) else 1 for column in self.columns]
        return np.repeat([isinstance(column, _Categories) for column in self.columns], widths)

    @property
    def missing_count(self) -> int:
        """The number of missing values in the selected rows."""
        return sum(
            int((column.codes[self.rows] == MISSING_CODE).sum())
            if isinstance(column, _Categories)
            else int(np.isnan(column[self.rows]).sum())
            for column in self.columns
        )

    def __getitem__(self, rows: Any) -> TableFeatures:
        return replace(self, rows=self.rows[rows])

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> npt.NDArray[Any]:
        array = np.zeros(self.shape, dtype or self.dtype)
        first = 0
        for column in self.columns:
            if isinstance(column, _Categories):
                indices = column.indices[column.codes[self.rows]]
                known = np.flatnonzero(indices >= 0)
                array[known, first + indices[known]] = 1.0
                first += column.width
            else:
                array[:, first] = column[self.rows]
                first += 1
        return array


def build_features(
    table: Table, names: Sequence[str], columns: Sequence[InputColumn]
) -> TableFeatures:
    """Encode the table columns ``names`` according to a model's ``columns``.

    Unknown categories are encoded as all zeros, with a warning.

    Raises:
        DataError: A numeric column has a non-numeric value, or one outside the float32 range.
    """
    return TableFeatures(
        [
            read_numbers(table, name)
            if column.categories is None
            else _encode_categories(table, name, column.categories)
            for name, column in zip(names, columns, strict=True)
        ],
        np.arange(len(table)),
    )


def read_numbers(table: Table, name: str) -> Doubles:
    """Return a numeric column as float64 [rows], with NaN for missing values.

    Raises:
        DataError: A value is non-numeric or outside the float32 range. The message names its row.
    """
    column = table.columns[name]
    if isinstance(column, StringColumn):
        word = (_non_numeric(column) or column.strings)[0]
        location = table.locate_row(first_row_with(column, word))
        raise DataError(f"{location}: {table.describe_column(name)} is {word!r}, not a number")
    out_of_range = np.abs(column.values) > FLOAT32_MAX
    if out_of_range.any():
        row = int(out_of_range.argmax())
        cell = f"{table.locate_row(row)}: {table.describe_column(name)}"
        raise DataError(f"{cell} is {column.values[row]!s}, not a finite float32")
    return column.values


def _non_numeric(column: StringColumn) -> list[str]:
    """Return the distinct strings that are neither numbers nor missing-value tokens."""
    return [s for s in column.strings if parse_number(s) is None and not is_missing_token(s)]


def _encode_categories(table: Table, name: str, categories: Sequence[str]) -> _Categories:
    column = as_strings(table.columns[name])
    known = {text: index for index, text in enumerate(categories)}
    # Python's True also matches the category "true". The final -1 is for MISSING_CODE.
    known = {text.capitalize(): i for text, i in known.items() if text.lower() in BOOLEANS} | known
    indices = np.array([*(known.get(text, -1) for text in column.strings), -1])
    codes = column.codes
    unknown = (indices[codes] < 0) & (codes != MISSING_CODE)
    if unknown.any():
        example = column.strings[codes[unknown.argmax()]]
        echo(
            f"{table.path}: {table.describe_column(name)} has "
            f"{pluralize(int(unknown.sum()), 'row')} with a category not seen in training, such as "
            f"{example!r}; encoded as all zeros"
        )
    return _Categories(codes, indices, len(categories))


def as_strings(column: Column) -> StringColumn:
    """Convert a column to strings; integers are written without a decimal point."""
    if isinstance(column, StringColumn):
        return column
    values, codes = np.unique(column.values, return_inverse=True)
    strings = [str(int(value)) if value.is_integer() else repr(value) for value in values.tolist()]
    row_codes = np.where(column.missing, MISSING_CODE, codes).astype(np.int32)
    return StringColumn(row_codes, strings[: len(strings) - bool(column.missing.any())])


def first_row_with(column: StringColumn, text: str) -> int:
    """Return the index of the first row whose value is ``text``."""
    return int((column.codes == column.strings.index(text)).argmax())


def infer_columns(
    table: Table, names: Sequence[str], dropped: Sequence[str | int] = ()
) -> tuple[InputColumn, ...]:
    """Infer the type and the categories of each training column.

    Args:
        table: The training table.
        names: The feature columns.
        dropped: The current `data.drop`, which the suggestion in an error message extends.

    Raises:
        DataError: Columns are empty, or contain dates, identifiers or formatted numbers; the
            message names them all. Or a numeric column has a non-numeric value.
    """
    kinds = {name: _classify_column(table.columns[name]) for name in names}
    if unusable := {name: kind for name, kind in kinds.items() if kind in _PROBLEMS}:
        raise _unusable_error(table, unusable, dropped, none_left=len(unusable) == len(names))
    columns = []
    for name, kind in kinds.items():
        column, categories = table.columns[name], None
        if kind == "mostly numbers":
            read_numbers(table, name)
        if isinstance(column, StringColumn):
            categories = tuple(sorted(column.strings))
        columns.append(InputColumn(name if table.named else "", categories))
    return tuple(columns)


def _classify_column(column: Column) -> str:
    if column.missing.all():
        return "empty"
    return classify_strings(column) if isinstance(column, StringColumn) else "numbers"


def classify_strings(column: StringColumn) -> StringKind:
    """Infer the type of a string column.

    Returns:
        "dates"; "mostly numbers" if a few values are non-numeric; "formatted numbers" for values
        such as $5 or 10%; "identifiers" if there are too many distinct values; else "categories".
    """
    strings, distinct = column.strings, len(column.strings)
    if mostly_dates(strings):
        return "dates"
    words = len(_non_numeric(column))
    if distinct - words > FEW_CATEGORIES and words < MAX_NON_NUMERIC_FRACTION * distinct:
        return "mostly numbers"
    formatted = sum(parse_number(_NUMBER_SYMBOLS.sub("", text)) is not None for text in strings)
    if formatted > FEW_CATEGORIES and 2 * formatted > distinct:
        return "formatted numbers"
    present = len(column) - int(column.missing.sum())
    if distinct > MAX_CATEGORIES or (distinct > FEW_CATEGORIES and 2 * distinct > present):
        return "identifiers"
    return "categories"


def _unusable_error(
    table: Table, unusable: Mapping[str, str], dropped: Sequence[str | int], *, none_left: bool
) -> DataError:
    """Return the error for unusable columns; ``none_left`` means that no usable column remains."""
    problems = []
    for name, kind in list(unusable.items())[:MAX_LISTED_COLUMNS]:
        column = table.columns[name]
        problem = _PROBLEMS[kind]
        if isinstance(column, StringColumn) and kind != "empty":
            strings = f"{len(column.strings):,} distinct values in {len(column):,} rows"
            problem = f"{problem.format(strings)}, such as {column.strings[-1]!r}"
        problems.append(f"{table.describe_column(name)} {problem}")
    if len(unusable) > MAX_LISTED_COLUMNS:
        problems.append(f"and {len(unusable) - MAX_LISTED_COLUMNS} more")
    fixes = [fix for kind, fix in _FIXES.items() if kind in unusable.values()]
    if none_left:
        fixes.append("add other columns, since no usable feature remains")
    else:
        option = drop_columns_option([*dropped, *map(table.key, unusable)])
        fixes.append(f"drop {'it' if len(unusable) == 1 else 'them'} with {option}")
    return DataError(f"{table.path}: {'; '.join(problems)}: {', or '.join(fixes)}")
