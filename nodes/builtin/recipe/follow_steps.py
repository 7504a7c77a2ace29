"""Chooses a follow run's preprocessing and classes so that they suit the files after the first too."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data import DataConfig
from nodes.builtin.data.following.partitions import folder_columns
from nodes.builtin.data.pipeline.defaults import calendar_parts, span_in_days
from nodes.builtin.data.pipeline.inference import FEW_VALUES, ID_NAME, InferredType, infer_column
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.unix_times import TIME_NAME, infer_unix_time
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.readers.tabular import cells
from paramserver.base import Doubles, echo

Steps = list[dict[str, Any]]

FEW_ROWS = 1000
"""The number of rows below which a follow run's first file counts as small.

A small file says little about the ranges of numbers, or about which ids repeat.
"""
MAX_EVENT_DAYS = 32
"""Dates that span fewer days in the first file are taken for the times of its events.

Other dates, such as birthdays, will have about the same range in later files.
"""
MIN_EVENT_DAYS = 0.9
"""The days that the first file's events must span for a step to be fitted to their hours.

A shorter span lacks some hours of the day.
"""
MAX_WORD_FRACTION = 0.05
"""The share of rows below which words among binary labels, such as 0 and 1, count as bad labels."""
_DISTANCES = [digit * 10.0**power for power in range(-3, 9) for digit in (1, 2, 3, 5)]
"""The distances of bucket boundaries from a typical value, for a number whose scale is unknown."""
_BINARY_CLASSES = (("0", "1"), ("-1", "1"), ("false", "true"), ("False", "True"), ("FALSE", "TRUE"))
_RECURRING = re.compile(
    r"(?i)user|customer|item|product|movie|film|song|artist|^(uid|sku|ad(_?id)?)$"
    r"|account|campaign|client|device|member|shop|store|video|visitor"
)
"""Matches the names of ids that later files will repeat, even if the first file does not."""
_UNIQUE = re.compile(
    r"(?i)event|request|impression|click|transaction|order|message|trace|index|unnamed"
    r"|^_?(row|(id|idx|uuid|guid|key)$)"
)
"""Matches the names of ids that usually have a new value in each row."""


def default_steps(
    file: str, sample: pa.Table, config: DataConfig, categorical: Collection[str], *, with_ids: bool
) -> Steps:
    """Return preprocessing steps for the columns in which later files are likely to have new values.

    Args:
        file: The file's name, with its partition folders.
        sample: Rows of the file's feature columns.
        config: The recipe's `data` section.
        categorical: The columns whose stored type declares categories.
        with_ids: True if the model may be sparse.
    """
    partitions, ordering = folder_columns(file)
    types = {name: infer_column(name, sample[name]) for name in sample.column_names}
    with_ids = with_ids and all(one.input.kind != "image" for one in types.values())
    # Otherwise each number must remain one feature.
    may_expand = config.standardize is True and not (config.rescale_pixels or config.example_shape)
    ids = []
    steps: Steps = []
    for name, inferred in types.items():
        column = sample[name]
        if pa.types.is_nested(column.type) or inferred.unusable == "unsupported":
            continue
        is_category = name in partitions or name in categorical
        is_constant = pc.count_distinct(column).as_py() <= 1
        if name in ordering and is_constant:
            steps.append(_step("drop", name))
        elif with_ids and (is_category or _holds_ids(inferred, column)):
            ids.append(name)
            if not (is_category or _holds_ids(infer_column("value", column), column)):
                _report_name(name, "is read as ids")
        elif with_ids and inferred.unusable == "empty":  # it may turn out to hold numbers or words
            steps += [_step("cast", name, to="category"), _step("ids", name, digits=2)]
        elif with_ids and ID_NAME.search(name) and len(column) <= FEW_VALUES:
            steps.append(_step("drop", name))  # the default steps would take it for a feature
            _report_name(name, "is left out as an ID")
        elif may_expand and is_constant and (is_category or inferred.input.kind == "category"):
            steps += [_step("cast", name, to="category"), _step("hash", name)]
        elif inferred.input.kind in ("number", "date") and inferred.unusable != "empty":
            lacks_range = is_constant or len(column) <= FEW_VALUES
            source = inferred.input
            if source.is_plain_number and TIME_NAME.search(name):
                source = infer_unix_time(name, column) or source
            own = _number_steps(source, column, bucketize=may_expand and lacks_range)
            if own and source.is_unix_time:
                _report_name(name, "is read as Unix times")
            steps += own
    return [{"type": "ids", "columns": ids}, *steps] if ids else steps


def _report_name(column: str, outcome: str) -> None:
    """Tell the user that a column's name, and not its values, has decided how it is read."""
    echo(f"column {column!r} {outcome} because of its name: data.pipeline can change that")


def _step(kind: str, column: str, **keys: object) -> dict[str, Any]:
    return {"type": kind, "columns": [column], **keys}


def _holds_ids(inferred: InferredType, column: pa.ChunkedArray) -> bool:
    """Return True if later files may bring new categories in a column, and repeat them.

    An ordinary run gives a column of 50 users a vocabulary, and leaves it out if they rarely repeat.
    A follow run could then never learn a new user. A column in which no value repeats is still left
    out unless its name tells otherwise, because an event's id would add a row for every event.
    """
    name = inferred.input.name
    present = len(column) - column.null_count
    repeats: bool = pc.count_distinct(column).as_py() < present
    if ID_NAME.search(name):
        may_repeat = present < FEW_ROWS and not _UNIQUE.search(name)
        return repeats or may_repeat or bool(_RECURRING.search(name))
    is_category = inferred.input.kind == "category" and inferred.unusable != "empty"
    return is_category and (repeats or present <= FEW_VALUES)


def _number_steps(source: Input, column: pa.ChunkedArray, *, bucketize: bool) -> Steps:
    """Return the steps for the time of an event, or for a number whose range is still unknown.

    The time of an event gives only its calendar parts. Its elapsed time would be outside the fitted
    range in every later row, where the model would extrapolate the first file's trend.
    """
    name = source.name
    values: Doubles = np.asarray(source.read(column, ValueCounts(strict=False)), np.float64)
    steps = []
    if source.kind == "number" and bucketize:
        center = np.nanmedian(values)
        boundaries = {
            float(f"{center + sign * one:.12g}") for one in _DISTANCES for sign in (-1, 1)
        }
        steps.append(_step("bucketize", name, boundaries=sorted(boundaries)))
    elif source.kind == "date" and (days := span_in_days(values)) < MAX_EVENT_DAYS:
        steps.append(_step("date_parts", name, parts=calendar_parts(days)))
        if days < MIN_EVENT_DAYS:
            steps.append(_step("one_hot", f"{name}:hour", categories=list(range(24))))
    return steps


def binary_classes(labels: pa.ChunkedArray) -> list[str] | None:
    """Return both classes of a binary label if the first file alone would give other classes.

    That is so if the file lacks one of them, as a night without clicks does, or has a few bad labels.
    """
    if pa.types.is_nested(labels.type):
        return None
    counts = Counter(
        cells.without_missing(cells.to_text(labels.combine_chunks())).drop_null().to_pylist()
    )
    for classes in _BINARY_CLASSES:
        others = counts.keys() - classes
        are_few = sum(counts[label] for label in others) < MAX_WORD_FRACTION * counts.total()
        if are_few and all(cells.parse_number(label) is None for label in others):
            return None if counts.keys() == set(classes) else list(classes)
    return None
