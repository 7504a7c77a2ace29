"""Encodes the data's label columns as class indices, regression targets or multi-label indicators."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.encoded import Labels, Mask, fits_float32
from nodes.builtin.data.label_encoding import LabelEncoder, fit_label_encoder, label_key
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular.cells import (
    is_missing_token,
    missing_tokens,
    parse_number,
    to_text,
)
from nodes.builtin.data.readers.tabular.parsing import ParsedRows
from nodes.builtin.data.tabular.selection import describe_column
from nodes.errors import DataError
from paramserver.base import Doubles

MAX_DISTINCT_LABELS = 1 << 17
"""The number of distinct labels at which counting stops, since no classifier has so many classes."""
BOOLEANS = ("false", "true")
ABSURD_WIDTHS = 10


def count_labels(data: ParsedRows, label: str) -> Counter[str]:
    """Count the rows of each label in a column of strings or of lists.

    Raises:
        DataError: There are far too many distinct labels for a classification.
    """
    counts: Counter[str] = Counter()
    for batch in data.batches():
        values, rows = pc.value_counts(_items(batch[label]).drop_null()).flatten()
        counts.update(dict(zip(values.to_pylist(), rows.to_pylist(), strict=True)))
        if len(counts) > MAX_DISTINCT_LABELS:
            raise DataError(
                f"{data.name}: {describe_column(data, label)} has more than "
                f'{MAX_DISTINCT_LABELS:,} distinct values: set data.task = "regression"'
            )
    return counts


def _items(column: pa.Array) -> pa.Array:
    """Return the items of a column of lists as strings, or any other column unchanged."""
    return to_text(pc.list_flatten(column)) if pa.types.is_list(column.type) else column


def lists_classes(columns: Iterable[pa.Array]) -> bool:
    """Return True if a label column holds lists of classes, and not rows of a 0/1 indicator matrix.

    ``columns`` are the column's batches. Lists such as ["big", "old"] name classes. Lists count as a
    matrix if two of these hold: they have only 0 and 1, they all have one length above 1, and some
    list repeats a number. A faulty matrix, with a short row or with -1 and 1, is thus refused later,
    instead of being taken for two classes.
    """
    lengths: set[int] = set()
    binary = True
    repeats = False
    for column in columns:
        if not pa.types.is_list(column.type):
            return False
        lengths.update(pc.unique(pc.list_value_length(column)).drop_null().to_pylist())
        binary = binary and is_binary(column)
        if pa.types.is_string(column.type.value_type) or (len(lengths) > 1 and not binary):
            return True
        items = pa.table({"row": _item_rows(column), "item": pc.list_flatten(column)})
        repeats = repeats or len(items.group_by(["row", "item"]).aggregate([])) < len(items)
    return not repeats and (not binary or len(lengths) > 1 or lengths == {1})


def is_binary(column: pa.Array) -> bool:
    """Return True if a column, or its lists, has only 0, 1, false, true and missing values."""
    values = pc.unique(pc.list_flatten(column) if pa.types.is_list(column.type) else column)
    return all(
        text.lower() in BOOLEANS or parse_number(text) in (0, 1) or is_missing_token(text)
        for text in map(str, values.drop_null().to_pylist())
    )


def only_numbers(labels: Collection[str]) -> bool:
    """Return True if all labels are numbers or booleans, apart from tokens such as "NA".

    Such a token then means a missing label. Among labels that are words, it names a class.
    """
    present = [text for text in labels if not is_missing_token(text)]
    return bool(present) and all(
        parse_number(text) is not None or text.lower() in BOOLEANS for text in present
    )


def find_classes(
    data: ParsedRows, label: str, labels: Collection[str], classes: int | None
) -> LabelEncoder:
    """Return a `LabelEncoder` that numbers the distinct ``labels`` of the training data.

    ``classes`` is the value of the setting `data.classes`.

    Raises:
        DataError: The column is empty, or looks like a regression target.
    """
    location = f"{data.name}: {describe_column(data, label)}"
    if not labels:
        raise DataError(f"{data.name}: label {describe_column(data, label)} is empty in every row")
    numbers = {text: parse_number(text) for text in labels}
    if classes is None and label not in data.categorical and None not in numbers.values():
        for text, number in numbers.items():
            if number is not None and not number.is_integer():
                raise DataError(
                    f"{data.locate(_first_row(data, label, text))}: label {text} is not an "
                    'integer: set data.task = "regression" to predict numbers, or set '
                    "data.classes if the labels are classes"
                )
    return fit_label_encoder([label_key(text) for text in labels], location, classes)


def _first_row(data: ParsedRows, name: str, text: str) -> int:
    start = 0
    for batch in data.batches():
        column = batch[name]
        row = pc.index(_items(column), text).as_py()
        if row >= 0:
            return start + int(_item_rows(column)[row])
        start += len(batch)
    raise ValueError(f"{text!r} is not in column {name!r}")


def _item_rows(column: pa.Array) -> npt.NDArray[np.integer]:
    """Return the row of each value that `_items` returns."""
    is_list = pa.types.is_list(column.type)
    return np.asarray(pc.list_parent_indices(column)) if is_list else np.arange(len(column))


def missing_labels(column: pa.Array, encoder: LabelEncoder | None) -> npt.NDArray[np.bool_]:
    """Return a mask [rows] of the missing labels.

    A label is missing if it is empty, or if it is a token such as "NA" that does not name a class.
    An empty list is not missing: it says that the row has none of the classes.
    """
    if encoder is None and pa.types.is_string(column.type):
        return missing_tokens(column)
    missing = column.is_null()
    if encoder is not None and not pa.types.is_list(column.type):
        tokens = [
            text
            for text in pc.unique(column).drop_null().to_pylist()
            if is_missing_token(text) and encoder.find(text) is None
        ]
        if tokens:
            missing = pc.or_(missing, pc.is_in(column, pa.array(tokens)))
    return np.asarray(missing.to_numpy(zero_copy_only=False))


def class_indices(name: str, column: pa.Array, encoder: LabelEncoder) -> Labels:
    """Return int32 class indices [rows] for a column of strings without missing values.

    For a column of lists, the result has an index for each item of each list.

    Raises:
        CellError: Labels are not among the classes.
    """
    items = _items(column).fill_null("")
    encoded = pc.dictionary_encode(items)
    found = [encoder.find(label_key(text)) for text in encoded.dictionary.to_pylist()]
    codes = np.array([-1 if index is None else index for index in found], np.int32)
    labels: npt.NDArray[np.int32] = codes[encoded.indices.to_numpy()]
    unknown = np.flatnonzero(labels < 0)
    if len(unknown):
        raise CellError(
            name,
            np.unique(_item_rows(column)[unknown]),
            f"has the label {items[unknown[0]].as_py()!r:.60}, which is not one of the "
            f"{len(encoder.names)} classes ({encoder.listed})",
        )
    return labels


def usual_range(values: Labels) -> Doubles:
    """Return the range [2, targets] by which to judge the regression targets [rows, targets] of a file.

    It starts as their middle 90 %, so only a few rows can be absurd. It then grows to cover every value
    that is not absurd, again and again. A long tail such as 10, 80, 500, 4000 thus stays whole, and
    only what lies beyond a wide gap is left out.
    """
    # Among ten rows or fewer, these are the extremes, so that none is absurd.
    usual: Doubles = np.quantile(values, [0.05, 0.95], axis=0, method="nearest")
    while True:
        plausible = np.where(are_absurd(values, usual), usual[0], values)
        grown = np.array([plausible.min(axis=0), plausible.max(axis=0)])
        if np.array_equal(grown, usual):
            return usual
        usual = grown


def are_absurd(values: Labels, usual: Doubles) -> Mask:
    """Return a mask of the targets that are more than `ABSURD_WIDTHS` widths outside a range."""
    low, high = usual
    margin = np.where(high > low, ABSURD_WIDTHS * (high - low), np.inf)
    return np.asarray((values < low - margin) | (values > high + margin))


def reject_absurd(names: Sequence[str], values: Labels, usual: Doubles) -> None:
    """Raise `CellError` for regression targets that are absurdly far out, such as 99999999.

    Args:
        names: The label columns, each with the same number of targets.
        values: The targets [rows, targets].
        usual: The result of `usual_range`.
    """
    rows, columns = np.nonzero(are_absurd(values, usual))
    if len(rows):
        first = columns[0]
        low, high = usual[:, first]
        problem = f"is {values[rows[0], first]:.10g}, far outside the usual {low:g} to {high:g}"
        raise CellError(names[first * len(names) // values.shape[1]], np.unique(rows), problem)


def indicators(name: str, column: pa.Array, encoder: LabelEncoder | None, outputs: int) -> Labels:
    """Return the 0/1 matrix [rows, outputs] for one column of a multi-label classification.

    With an ``encoder``, the column has lists of classes. Otherwise it has 0 and 1, or lists of them.

    Raises:
        CellError: A class is unknown, or a value is neither 0 nor 1.
    """
    if encoder is not None:
        matrix = np.zeros((len(column), outputs), np.uint8)
        matrix[_item_rows(column), class_indices(name, column, encoder)] = 1
        return matrix
    if pa.types.is_string(column.type):
        words = pc.index_in(pc.utf8_lower(column), pa.array(BOOLEANS))
        column = pc.coalesce(words.cast(pa.string()), column)
    values = targets(name, column, outputs)
    bad = (values != 0) & (values != 1)
    if bad.any():
        problem = f"has {values[bad][0]:g}, but a multi-label classification needs 0 or 1"
        raise CellError(name, np.flatnonzero(bad.any(axis=1)), problem)
    return values.astype(np.uint8)


def count_targets(data: ParsedRows, label: str) -> int:
    """Return the number of regression targets: 1, or the length of the label column's lists.

    Raises:
        DataError: The column holds neither numbers nor lists of them.
    """
    kind = data.schema.field(label).type
    if pa.types.is_list(kind) and kind.value_type in (pa.int64(), pa.float64()):
        lengths = (pc.max(pc.list_value_length(batch[label])).as_py() for batch in data.batches())
        return next(filter(None, lengths), 1)
    if kind in (pa.int64(), pa.float64(), pa.bool_(), pa.string()):
        return 1
    raise DataError(f"{data.name}: label {describe_column(data, label)} is {kind}, not a number")


def targets(name: str, column: pa.Array, outputs: int) -> Labels:
    """Return float64 targets [rows, outputs] for a column of numbers or lists without missing rows.

    Raises:
        CellError: A target is invalid, or lists have another length than ``outputs``.
    """
    if not pa.types.is_list(column.type):
        numbers = Input(name=name, kind="number").read(column, ValueCounts())
    else:
        lengths = pc.list_value_length(column).to_numpy()
        bad = np.flatnonzero(lengths != outputs)
        if len(bad):
            raise CellError(name, bad, f"has {lengths[bad[0]]} targets, not {outputs}")
        numbers = pc.list_flatten(column).to_numpy(zero_copy_only=False)
    values = np.asarray(numbers, np.float64).reshape(-1, outputs)
    bad = np.flatnonzero(~fits_float32(values).all(axis=1))
    if len(bad):
        missing = np.isnan(values[bad[0]]).any()
        problem = "a missing target" if missing else "a target that is not a finite float32"
        raise CellError(name, bad, f"has {problem}")
    return values
