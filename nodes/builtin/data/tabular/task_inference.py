"""Infers from a table's label column whether it holds classes or a regression target."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.pipeline.inference import FEW_VALUES, infer_column
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.selection import describe_column, find_column
from nodes.builtin.data.tabular.training import open_split
from nodes.errors import DataError


@dataclass(frozen=True)
class LabelSummary:
    """A table's label column, as far as its first rows show.

    Attributes:
        key: Its value for `data.label`: its name, or its index if the file has no header.
        description: "column 'name'" or "column N".
        numbers: Its distinct values if they are numbers, else None.
    """

    key: str | int
    description: str
    numbers: list[float] | None


def summarize_label(config: DataConfig, *, strict: bool) -> LabelSummary:
    """Read the label column of the first batch of `data.path`, which is all of a small table.

    If those labels are sorted integers, which may be few only at the start, all are read.

    Args:
        config: The `data` section so far.
        strict: Reject text that is nearly numbers, such as "$1,200" or a single "90+".

    Raises:
        DataError: The table is unreadable, has no such column, or fails ``strict``.
    """
    assert config.path is not None
    source = open_split(config, config.path, ReadOptions(config))
    label = find_column(source, config.label, "data.label")
    key, description = label if source.named else int(label), describe_column(source, label)
    head = source.head()
    with head.select([label], lossless=True) as data:
        column = pa.chunked_array([batch[label] for batch in data.batches()])
    if pa.types.is_list(column.type):
        column = pc.list_flatten(column)
    if pa.types.is_string(column.type) and infer_column("y", column).input.kind == "number":
        texts = pc.unique(column).drop_null().to_pylist()
        if strict and len(texts) > FEW_VALUES:
            try:
                with head.select([label], numbers=[label]) as data:
                    column = pa.chunked_array([batch[label] for batch in data.batches()])
            except DataError as error:
                raise DataError(
                    f"{error}; to predict classes, --set data.task=classification"
                ) from None
    if _is_numeric(column) and _is_sorted_classes(column):
        with source.select([label], lossless=True) as data:
            column = pa.chunked_array([_some_distinct(batch[label]) for batch in data.batches()])
    numbers = pc.unique(column).drop_null().to_pylist() if _is_numeric(column) else None
    return LabelSummary(key, description, numbers)


def _is_numeric(column: pa.ChunkedArray) -> bool:
    return bool(pa.types.is_integer(column.type) or pa.types.is_floating(column.type))


def _is_sorted_classes(column: pa.ChunkedArray) -> bool:
    """Return True if a column has few values, each in one run of consecutive rows."""
    values = column.drop_null().to_numpy()
    runs = np.count_nonzero(values[1:] != values[:-1]) + 1
    return bool(runs <= FEW_VALUES and runs == len(np.unique(values)))


def _some_distinct(column: pa.Array) -> pa.Array:
    """Return distinct values of a batch: all if they are few, and else enough to show that."""
    return pc.unique(pc.list_flatten(column) if pa.types.is_list(column.type) else column)[:1024]
