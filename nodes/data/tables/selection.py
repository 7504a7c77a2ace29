"""Selects the feature columns and the label column of a table."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Protocol

from nodes.data.config import DataConfig
from nodes.data.error_messages import join_first
from nodes.data.schema import InputColumn, TableLayout
from nodes.data.tables.table import Table
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize


class TableFile(Protocol):
    """An open tabular file whose column names are available before its rows are read."""

    @property
    def path(self) -> Path:
        """The file's path, for error messages."""

    @property
    def names(self) -> Sequence[str]:
        """The column names in file order; "0", "1", … if the file has no header."""

    @property
    def named(self) -> bool:
        """True if the file has a header."""

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read the given columns.

        Args:
            columns: The names of the columns to read.
            strings: The columns to keep as strings even if they look numeric, such as codes like 007.
        """


def find_column(file: TableFile, column: str | int, key: str) -> str:
    """Resolve a column name or index to the column's name.

    Args:
        file: The table.
        column: A name or index. A numeric name, such as a year, takes precedence over an index.
        key: The configuration key that selected the column, for error messages.

    Raises:
        DataError: There is no such column.
    """
    if file.named and str(column) in file.names:
        return str(column)
    if isinstance(column, int):
        if not -len(file.names) <= column < len(file.names):
            raise DataError(
                f"{file.path}: column index {column} in {key} is out of range: the file has "
                f"{pluralize(len(file.names), 'column')}"
            )
        return file.names[column]
    if not file.named:
        raise DataError(
            f"{file.path}: {key} refers to column {column!r}, but the file has no header: use a "
            "zero-based column index"
        )
    close = difflib.get_close_matches(column, file.names, n=1)
    hint = f" (did you mean {close[0]!r}?)" if close else f": it has {list_names(file.names)}"
    raise DataError(f"{file.path}: no column named {column!r}{hint}")


def choose_features(file: TableFile, label: str, config: DataConfig) -> list[str]:
    """Return the feature columns: `data.columns` (by default all), minus `data.drop` and the label.

    Raises:
        DataError: A configured column does not exist, the label is dropped, or no feature remains.
    """
    names = list(file.names)
    if config.columns is not None:
        names = [find_column(file, column, "data.columns") for column in config.columns]
    dropped = {find_column(file, column, "data.drop") for column in config.drop}
    if label in dropped:
        raise DataError(f"{file.path}: data.drop includes the label column {label!r}")
    chosen = [name for name in dict.fromkeys(names) if name != label and name not in dropped]
    if not chosen:
        single_column = len(file.names) == 1
        raise DataError(
            f"{file.path}: found only one column: check data.delimiter"
            if single_column
            else f"{file.path}: no feature columns remain: check data.columns and data.drop"
        )
    return chosen


def table_layout(file: TableFile, features: Sequence[str], label: str) -> TableLayout:
    """Return the positions of the feature columns in a training file."""
    others = [name for name in file.names if name != label]
    indices = {name: index for index, name in enumerate(others)}
    return TableLayout(tuple(indices[name] for name in features), len(others))


def match_features(
    file: TableFile,
    columns: Sequence[InputColumn],
    label: str | int,
    layout: TableLayout | None = None,
) -> tuple[list[str], str | None]:
    """Find a model's feature columns and the label column in a file.

    Columns are matched by name, and extra columns are ignored with a warning. If the model or the
    file has no column names, they are matched by position in ``layout``, or else in order.

    Returns:
        The file's name for each of ``columns``, and its label column, or None if it has none.

    Raises:
        DataError: A column is missing, or a file without a header has the wrong number of columns.
    """
    expected = [column.name for column in columns]
    if file.named and all(expected):
        present, known = set(file.names), set(expected)
        missing = [name for name in expected if name not in present]
        if not missing:
            label_name = _find_label(file, label)
            others = [name for name in file.names if name not in known and name != label_name]
            if others:
                echo(f"{file.path}: ignoring columns not used in training: {list_names(others)}")
            return expected, label_name if label_name not in known else None
        if not _is_range_index(file.names):
            raise DataError(
                f"{file.path}: missing columns that the model was trained on: "
                f"{list_names(missing)} (found {list_names(file.names)})"
            )
    if layout is None or len(file.names) == len(expected):
        layout = TableLayout(tuple(range(len(expected))), len(expected))
    if len(file.names) not in (layout.width, layout.width + 1):
        note = " (including those dropped in training)" if layout.width > len(expected) else ""
        raise DataError(
            f"{file.path}: has {pluralize(len(file.names), 'column')}, but the model expects "
            f"{layout.width}{note}, plus an optional label column"
        )
    label_name = find_column(file, label, "data.label") if len(file.names) > layout.width else None
    others = [name for name in file.names if name != label_name]
    matched = [others[index] for index in layout.indices]
    if all(expected):
        echo(f"{file.path}: no column names; assuming the training order ({list_names(expected)})")
    if len(matched) < len(others):
        echo(
            f"{file.path}: using columns {', '.join(matched)} of {len(file.names)}, as in training"
        )
    return matched, label_name


def _find_label(file: TableFile, label: str | int) -> str | None:
    """Resolve the label column like `find_column`, but return None if it does not exist."""
    if isinstance(label, str) or str(label) in file.names:
        return str(label) if str(label) in file.names else None
    return file.names[label] if -len(file.names) <= label < len(file.names) else None


def _is_range_index(names: Sequence[str]) -> bool:
    """Return True for pandas' default column names 0, 1, 2, …."""
    return list(names) == [str(number) for number in range(len(names))]


def list_names(names: Sequence[str]) -> str:
    """Format column names for a message, abbreviating a long list."""
    return join_first([repr(name) for name in names])
