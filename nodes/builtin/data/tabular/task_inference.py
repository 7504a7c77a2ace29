"""Infers from the data's label column whether it holds classes or a regression target."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.pipeline.inference import FEW_VALUES, infer_column
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular import cells
from nodes.builtin.data.readers.tabular.parsing import SKIP_ADVICE
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.opening import open_split
from nodes.builtin.data.tabular.selection import describe_column, find_column
from nodes.errors import DataError
from paramserver.base import Doubles


@dataclass(frozen=True)
class LabelSummary:
    """A summary of the data's label column, based on its first rows.

    Attributes:
        key: The value of `data.label` that selects the column. It is the column's name, or its index if
            the file has no header.
        description: The column's name in messages, either "column 'name'" or "column N".
        numbers: Its distinct values if they are numbers, else None.
    """

    key: str | int
    description: str
    numbers: list[float] | None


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
    label = find_column(source, config.label, "data.label")
    key, description = label if source.named else int(label), describe_column(source, label)
    with source.parse([label], any_type=True, head=True) as head:
        column = pa.concat_arrays([batch[label] for batch in head.batches()])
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
                pa.concat_arrays([_some_distinct(b[label]) for b in data.batches()])
            )
    return LabelSummary(key, description, None if numbers is None else np.unique(numbers).tolist())


def _to_numbers(column: pa.Array) -> Doubles | None:
    """Return the labels that are present if all of them are numbers, and otherwise None."""
    values = pc.list_flatten(column) if pa.types.is_list(column.type) else column
    values = cells.to_native(values) if pa.types.is_string(values.type) else values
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


def _some_distinct(column: pa.Array) -> pa.Array:
    """Return up to 1,024 distinct values of a batch, which is enough to tell few classes from many."""
    return pc.unique(pc.list_flatten(column) if pa.types.is_list(column.type) else column)[:1024]
