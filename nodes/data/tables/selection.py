"""Which columns of a file are features, and which one is the label."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Protocol

from nodes.data.config import DataConfig
from nodes.data.schema import InputColumn, TableLayout
from nodes.data.tables.table import Table
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize


class TableFile(Protocol):
    """A file of named columns that is open: its names are known before anything is read.

    If the file does not name them, ``named`` is False and the names are their indices from 0.
    """

    @property
    def path(self) -> Path:
        """The file, as errors name it."""

    @property
    def names(self) -> Sequence[str]:
        """The columns' names, in their order."""

    @property
    def named(self) -> bool:
        """True if the file gives the names."""

    def read(self, columns: Collection[str], strings: Collection[str] = ()) -> Table:
        """Read some of the columns; ``strings`` are those that must come as texts even if they hold
        numbers, since these may be codes such as 007."""


def find_column(file: TableFile, wanted: str | int, key: str) -> str:
    """Return the name of a column that a ``key`` of the recipe names, by name or index.

    A name may be a number, such as a year, and then comes before the index.

    Raises:
        DataError: there is none.
    """
    if file.named and str(wanted) in file.names:
        return str(wanted)
    if isinstance(wanted, int):
        if not -len(file.names) <= wanted < len(file.names):
            raise DataError(
                f"{file.path}: has {pluralize(len(file.names), 'column')}, none with the index {wanted} "
                f"that {key} names"
            )
        return file.names[wanted]
    if not file.named:
        raise DataError(
            f"{file.path}: {key} names the column {wanted!r}, but its first line has no names: give "
            "the column's index, from 0"
        )
    close = difflib.get_close_matches(wanted, file.names, n=1)
    hint = f" (did you mean {close[0]!r}?)" if close else f": it has {list_names(file.names)}"
    raise DataError(f"{file.path}: no column named {wanted!r}{hint}")


def choose_features(file: TableFile, label: str, config: DataConfig) -> list[str]:
    """Return the names of the feature columns: all but the label, as ``data`` chooses.

    Raises:
        DataError: ``data.columns`` or ``data.drop`` names a column that is not there, or none is left.
    """
    names = list(file.names)
    if config.columns is not None:
        names = [find_column(file, one, "data.columns") for one in config.columns]
    dropped = {find_column(file, one, "data.drop") for one in config.drop}
    if label in dropped:
        raise DataError(f"{file.path}: data.drop leaves out {label!r}, which is the label")
    chosen = [name for name in dict.fromkeys(names) if name != label and name not in dropped]
    if not chosen:
        alone = len(file.names) == 1
        raise DataError(
            f"{file.path}: only one column: are its cells separated by data.delimiter?"
            if alone
            else f"{file.path}: no column is left to learn from: see data.columns and data.drop"
        )
    return chosen


def lay_out(file: TableFile, features: Sequence[str], label: str) -> TableLayout:
    """Return where a file has the columns that a model is trained on."""
    others = [name for name in file.names if name != label]
    places = {name: place for place, name in enumerate(others)}
    return TableLayout(tuple(places[name] for name in features), len(others))


def match_features(
    file: TableFile,
    columns: Sequence[InputColumn],
    label: str | int,
    layout: TableLayout | None = None,
) -> tuple[list[str], str | None]:
    """Return what a model's columns are called in a file, and the label's name, None without one.

    Names are matched; other columns are passed over, and named. If the model or the file has no names,
    columns are taken by their places in the ``layout`` of training, or without one in their order; the
    label's column may be there or not.

    Raises:
        DataError: a column is missing, by name or by number.
    """
    wanted = [column.name for column in columns]
    if file.named and all(wanted):
        there, known = set(file.names), set(wanted)
        missing = [name for name in wanted if name not in there]
        if not missing:
            place = _place(file, label)
            others = [name for name in file.names if name not in known and name != place]
            if others:
                echo(
                    f"{file.path}: passed over, as the model does not know them: {list_names(others)}"
                )
            return wanted, place if place not in known else None
        if not _only_counts(file.names):
            raise DataError(
                f"{file.path}: no column {list_names(missing)}, which the model was trained on: it has "
                f"{list_names(file.names)}"
            )
    if layout is None or len(file.names) == len(wanted):
        layout = TableLayout(tuple(range(len(wanted))), len(wanted))
    if len(file.names) not in (layout.width, layout.width + 1):
        also = ", those that training left out among them" if layout.width > len(wanted) else ""
        raise DataError(
            f"{file.path}: has {pluralize(len(file.names), 'column')}, but the model takes "
            f"{layout.width}{also}, with or without a label column"
        )
    place = find_column(file, label, "data.label") if len(file.names) > layout.width else None
    others = [name for name in file.names if name != place]
    found = [others[one] for one in layout.indices]
    if all(wanted):
        echo(
            f"{file.path}: does not name its columns: they are taken in the order of training "
            f"({list_names(wanted)})"
        )
    if len(found) < len(others):
        echo(
            f"{file.path}: of its {pluralize(len(file.names), 'column')}, the model takes those with the "
            f"indices {', '.join(found)}, as they stood in training"
        )
    return found, place


def _place(file: TableFile, label: str | int) -> str | None:
    """Return the label's name in a file as `find_column` does, None if it has no such column."""
    if isinstance(label, str) or str(label) in file.names:
        return str(label) if str(label) in file.names else None
    return file.names[label] if -len(file.names) <= label < len(file.names) else None


def _only_counts(names: Sequence[str]) -> bool:
    """Return True if names are those that pandas gives to columns without one."""
    return list(names) == [str(number) for number in range(len(names))]


def list_names(names: Sequence[str], most: int = 10) -> str:
    """Return columns' names for an error's text, the first ones if there are many."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(map(repr, names[:most])) + more
