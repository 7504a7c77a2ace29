"""Infers from the data's label columns whether they hold classes or regression targets."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.config import DataConfig, LabelColumns, Task
from nodes.builtin.data.pipeline.inference import FEW_VALUES, infer_column
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.parsing import SKIP_ADVICE
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.labels import is_binary
from nodes.builtin.data.tabular.opening import open_split
from nodes.builtin.data.tabular.selection import describe_column, find_labels, list_names
from nodes.errors import DataError
from paramserver.base import Doubles

ENOUGH_DISTINCT = 1024
"""The number of distinct values per batch that is enough to tell few classes from many."""


@dataclass(frozen=True)
class LabelSummary:
    """A summary of the data's label column, based on its first rows.

    Attributes:
        key: The value of `data.label` that selects the column. It is the column's name, or its index if
            the file has no header.
        description: The column's name in messages, either "column 'name'" or "column N".
        rows: The number of rows of the data if the first batch had all of them, else None.
        numbers: Its distinct values if they are numbers, else None.
        task: The task that several columns, a column of lists or declared categories imply, or None.
    """

    key: LabelColumns
    description: str
    rows: int | None
    numbers: list[float] | None
    task: Task | None = None


def summarize_label(config: DataConfig, *, strict: bool) -> LabelSummary:
    """Read the label column of the first batch of `data.path`, which is all of a small file.

    If that batch has a few numbers in consecutive runs, the file may be sorted by its label and have
    many more values later. The whole column is then read.

    Args:
        config: The `data` section, with the keys that are known so far.
        strict: True to reject a text column that is almost numeric, such as one with values like
            "$1,200", or with a single "90+" among numbers.

    Raises:
        DataError: The data is unreadable, has no such column, or fails ``strict``.
    """
    assert config.path is not None
    source = open_split(config, config.path, ReadOptions(config))
    label, *_ = labels = find_labels(source, config.label)
    key, *_ = keys = labels if source.named else tuple(map(int, labels))
    description = describe_column(source, label)
    with source.parse(labels, any_type=True, head=True) as head:
        column, *_ = columns = [pa.concat_arrays([b[n] for b in head.batches()]) for n in labels]
        rows = head.rows if head.is_complete else None
        if len(labels) > 1:
            task: Task = "multilabel" if all(map(is_binary, columns)) else "regression"
            return LabelSummary(keys, f"columns {list_names(labels)}", rows, None, task)
        if pa.types.is_list(column.type):
            return LabelSummary(key, description, rows, None, _task_of_lists(column))
        if label in head.categorical:
            return LabelSummary(key, description, rows, None, "classification")
        numbers = _to_numbers(column)
        if numbers is None and strict and _is_nearly_numbers(column):
            try:
                report = ValueCounts(strict=config.on_error == "error")
                numbers = _to_numbers(
                    pa.array(Input(name=label, kind="number").read(column, report))
                )
            except CellError as error:
                raise DataError(
                    f"{head.locate(int(error.rows[0]))}: {error}: fix it, or {SKIP_ADVICE}; to "
                    "predict classes, --set data.task=classification"
                ) from None
    if numbers is not None and _is_sorted_classes(numbers):
        with source.parse([label], any_type=True) as data:
            numbers = _to_numbers(
                pa.concat_arrays([pc.unique(b[label])[:ENOUGH_DISTINCT] for b in data.batches()])
            )
    distinct = None if numbers is None else np.unique(numbers).tolist()
    return LabelSummary(key, description, rows, distinct)


def _task_of_lists(column: pa.Array) -> Task:
    """Return "regression" for lists of targets, and "multilabel" for lists of classes or of 0 and 1."""
    numbers = _to_numbers(pc.list_flatten(column))
    if numbers is None or pa.types.is_string(column.type.value_type) or is_binary(column):
        return "multilabel"
    ragged = pc.count_distinct(pc.list_value_length(column)).as_py() > 1
    return "multilabel" if ragged and (numbers == np.floor(numbers)).all() else "regression"


def _to_numbers(column: pa.Array) -> Doubles | None:
    """Return the labels that are present if all of them are numbers, and otherwise None."""
    values = cells.to_native(column) if pa.types.is_string(column.type) else column
    if values is None or values.type not in (pa.int64(), pa.float64(), pa.null()):
        return None
    numbers = cells.to_doubles(values)
    return numbers[~np.isnan(numbers)]


def _is_nearly_numbers(column: pa.Array) -> bool:
    """Return True if a column of strings has many distinct values, and nearly all are numbers."""
    many = pa.types.is_string(column.type) and pc.count_distinct(column).as_py() > FEW_VALUES
    return bool(many and infer_column("y", column).input.kind == "number")


def _is_sorted_classes(values: Doubles) -> bool:
    """Return True if a column has few values, each in one run of consecutive rows."""
    runs = np.count_nonzero(values[1:] != values[:-1]) + 1
    return bool(runs <= FEW_VALUES and runs == len(np.unique(values)))
