"""Encodes a table's label column as class indices or regression targets."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from nodes.data.label_encoding import LabelEncoder, fit_label_encoder, label_key
from nodes.data.tables.cell_parsing import is_missing_token, parse_number
from nodes.data.tables.features import as_strings, first_row_with, read_numbers
from nodes.data.tables.table import MISSING_CODE, NumericColumn, StringColumn, Table
from nodes.data.types import Labels
from nodes.errors import DataError


def mark_missing_labels(table: Table, name: str) -> Table:
    """Return the table with tokens such as "nan" in the label column marked as missing.

    This applies only if all other labels are numeric, since a class may be named "NaN".
    """
    column = table.columns[name]
    if isinstance(column, NumericColumn):
        return table
    absent = [is_missing_token(text) for text in column.strings]
    numbers = [parse_number(text) for text in column.strings if not is_missing_token(text)]
    if not any(absent) or not numbers or None in numbers:
        return table
    new_codes = np.where([*absent, True], MISSING_CODE, np.arange(len(absent) + 1))
    labels = StringColumn(new_codes[column.codes].astype(np.int32), column.strings)
    return replace(table, columns={**table.columns, name: labels})


def find_classes(table: Table, name: str, classes: int | None) -> LabelEncoder:
    """Fit a label encoder on the training labels; ``classes`` is `data.classes`.

    Raises:
        DataError: The column is empty, or looks like a regression target.
    """
    column = as_strings(table.columns[name])
    present = [column.strings[code] for code in np.unique(column.codes) if code != MISSING_CODE]
    numbers = [parse_number(text) for text in present]
    if classes is None and None not in numbers:
        pairs = zip(present, numbers, strict=True)
        fractional = next((text for text, x in pairs if x is not None and not x.is_integer()), None)
        if fractional is not None:
            raise DataError(
                f"{table.locate_row(first_row_with(column, fractional))}: label {fractional} is "
                'not an integer: set data.task = "regression" to predict numbers, or set '
                "data.classes if the labels are classes"
            )
    if not present:
        raise DataError(f"{table.path}: label {table.describe_column(name)} is empty in every row")
    location = f"{table.path}: {table.describe_column(name)}"
    return fit_label_encoder([label_key(text) for text in present], location, classes)


def read_labels(table: Table, name: str, encoder: LabelEncoder | None) -> Labels:
    """Return int32 class indices [rows], or float32 targets [rows, 1] if ``encoder`` is None.

    Raises:
        DataError: A label is missing or unknown, or a target is not a number.
    """
    column = table.columns[name]
    if column.missing.any():
        row = int(column.missing.argmax())
        raise DataError(
            f"{table.locate_row(row)}: missing label in {table.describe_column(name)}: fill it in, "
            'or set data.missing = "drop" to drop such rows'
        )
    if encoder is None:
        return read_numbers(table, name)[:, None].astype(np.float32)
    strings = as_strings(column)
    indices = [encoder.find(label_key(text)) for text in strings.strings]
    labels = np.array([-1 if i is None else i for i in indices], np.int32)[strings.codes]
    if (labels < 0).any():
        row = int((labels < 0).argmax())
        raise DataError(
            f"{table.locate_row(row)}: label {strings.strings[strings.codes[row]]!r} is not one of "
            f"the {len(encoder.names)} classes ({encoder.listed})"
        )
    return labels
