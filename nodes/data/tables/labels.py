"""The label column of a table as classes or as targets."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from nodes.data.label_encoding import LabelEncoder, key_of, number_classes
from nodes.data.tables.cell_parsing import is_empty, number_of
from nodes.data.tables.features import as_texts, read_numbers, row_of
from nodes.data.tables.table import EMPTY, NumericColumn, StringColumn, Table
from nodes.data.types import Labels
from nodes.errors import DataError


def mark_missing_labels(table: Table, name: str) -> Table:
    """Return a table in whose label column a word for a missing number, such as nan, is an empty cell.

    It is one only among numbers: a class may be called NaN.
    """
    column = table.columns[name]
    if isinstance(column, NumericColumn):
        return table
    absent = [is_empty(text) for text in column.strings]
    numbers = [number_of(text) for text in column.strings if not is_empty(text)]
    if not any(absent) or not numbers or None in numbers:
        return table
    places = np.array([EMPTY if gone else code for code, gone in enumerate(absent)] + [EMPTY])
    labels = StringColumn(places[column.codes].astype(np.int32), column.strings)
    return replace(table, columns={**table.columns, name: labels})


def find_classes(table: Table, name: str, classes: int | None) -> LabelEncoder:
    """Number the classes of training labels; ``classes`` is data.classes.

    Raises:
        DataError: they are no classes, but numbers to predict; one line that names the column.
    """
    column = as_texts(table.columns[name])
    there = [column.strings[code] for code in np.unique(column.codes) if code != EMPTY]
    numbers = [number_of(text) for text in there]
    if classes is None and None not in numbers:
        pairs = zip(there, numbers, strict=True)
        broken = next(
            (text for text, one in pairs if one is not None and not one.is_integer()), None
        )
        if broken is not None:
            raise DataError(
                f"{table.at(row_of(column, broken))}: label {broken} is no class: set data.task = "
                '"regression" to predict numbers, or data.classes if these are classes'
            )
    if not there:
        raise DataError(
            f"{table.path}: {table.describe_column(name)}, the label, is empty in every row"
        )
    return number_classes(
        [key_of(text) for text in there], f"{table.path}: {table.describe_column(name)}", classes
    )


def read_labels(table: Table, name: str, codes: LabelEncoder | None) -> Labels:
    """Return each row's class by its number, or if there are no ``codes`` its target [rows, 1].

    Raises:
        DataError: a label is missing, no number, or none of the classes; one line that names the row.
    """
    column = table.columns[name]
    if column.missing.any():
        row = int(column.missing.argmax())
        raise DataError(
            f"{table.at(row)}: the label, {table.describe_column(name)}, is missing: fill it in, or set "
            'data.missing = "drop" to leave out such rows'
        )
    if codes is None:
        return read_numbers(table, name)[:, None].astype(np.float32)
    strings = as_texts(column)
    numbers = [codes.find(key_of(text)) for text in strings.strings]
    labels = np.array([-1 if one is None else one for one in numbers], np.int32)[strings.codes]
    if (labels < 0).any():
        row = int((labels < 0).argmax())
        raise DataError(
            f"{table.at(row)}: label {strings.strings[strings.codes[row]]!r} is none of the "
            f"{len(codes.names)} classes ({codes.listed})"
        )
    return labels
