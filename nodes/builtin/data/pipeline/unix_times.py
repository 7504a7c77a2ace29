"""Recognizes numbers that are Unix times, and infers their unit."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import numpy as np
import pyarrow as pa

from nodes.builtin.data.pipeline.inference import InferredType
from nodes.builtin.data.pipeline.inputs import MAX_UNIX_SECONDS, Input
from nodes.builtin.data.pipeline.operations.dates import DAY
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.readers.tabular.cells import TICKS, UNIX
from paramserver.base import Doubles

RECENT = 631_152_000, 2_208_988_800
"""The Unix times of 1990 and 2040. Only numbers between them are recognized without a `cast`."""

TIME_NAME = re.compile(
    r"(?i:time|date|stamp|epoch|unix|created|updated|modified"
    r"|(^|[\W_])(ts|dt|utc|when)([\W_]|$)|[\W_](at|on)([\W_][mun]?s)?$)|[a-z](At|On|Ts)$"
)
_COMPACT_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(\d\d)+")
"""Matches dates without separators, such as 2024013112, which could be mistaken for Unix times."""


def read_as_unix_time(name: str, array: pa.Array) -> Input:
    """Return the `Input` that reads a column as Unix times, with a unit inferred from its numbers.

    The unit is the largest in which the median is a time before the year 5138. The model stores it
    for all rows, because a single number, such as a time in 1971, may be plausible in several units.
    """
    return _with_unit(name, _magnitudes(name, array))


def infer_unix_time(name: str, array: pa.Array) -> Input | None:
    """Return the `Input` that reads a column as Unix times, or None if it does not look like them.

    Most of its numbers must be times within `RECENT`.
    """
    sizes = _magnitudes(name, array)
    if not len(sizes) or sizes.max() < RECENT[0]:
        return None
    source = _with_unit(name, sizes)
    if 2 * np.count_nonzero(_are_recent(sizes, source)) <= len(sizes):
        return None
    return None if all(_COMPACT_DATE.fullmatch(f"{x:.0f}") for x in sizes[:100]) else source


def with_unix_times(inferred: InferredType, array: pa.Array) -> InferredType:
    """Return the type "date" for a column of numbers whose name and values are those of Unix times.

    If only the values suggest times, the column remains a number, with a remark on how to cast it.
    """
    name = inferred.input.name
    if inferred.unusable or not inferred.input.is_plain_number:
        return inferred
    source = infer_unix_time(name, array)
    if source is None:
        return inferred
    sizes = _magnitudes(name, array)
    if np.ptp(sizes) < DAY * TICKS[source.time_unit]:  # a date would lose the fractions of seconds
        return inferred
    recent = _are_recent(sizes, source)
    meaning = f"Unix times in {source.time_unit}"
    if recent.all() and TIME_NAME.search(name):
        remark = f"is read as {meaning}, because of its name: a cast step can change that"
        return InferredType(source, remark=remark)
    if recent.all() or TIME_NAME.search(name):
        step = f'{{ type = "cast", columns = {json.dumps(name)}, to = "date" }}'
        remark = f"may hold {meaning}: to use their hour and weekday, add {step} to data.pipeline"
        return replace(inferred, remark=remark, is_plain_identifier=False)
    return inferred


def _magnitudes(name: str, array: pa.Array) -> Doubles:
    """Return the absolute values of a column's numbers, without 0 and -1, which often mean "never"."""
    values = Input(name=name, kind="number").read(array, ValueCounts(strict=False))
    assert isinstance(values, np.ndarray)
    sizes = np.abs(values, dtype=np.float64)
    return sizes[sizes > 1]


def _with_unit(name: str, sizes: Doubles) -> Input:
    median = np.median(sizes) if len(sizes) else 0
    fitting = (unit for unit, ticks in TICKS.items() if median < MAX_UNIX_SECONDS * ticks)
    return Input(name=name, kind="date", format=UNIX, time_unit=next(fitting, "nanoseconds"))


def _are_recent(sizes: Doubles, source: Input) -> np.typing.NDArray[np.bool_]:
    seconds = sizes / TICKS[source.time_unit]
    return (RECENT[0] <= seconds) & (seconds < RECENT[1])
