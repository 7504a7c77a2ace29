"""Warns if a random split would put related rows, such as those of one user, on both sides.

A random split leaks if a held-out row has training rows of its own group or time, from which its label
can be looked up. The sign of that is a column whose groups or periods explain much of the label.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.pipeline.inference import FEW_VALUES, ID_NAME, InferredType
from nodes.builtin.data.pipeline.inputs import Input, is_moment, is_string, plain_array
from nodes.builtin.data.pipeline.values import Ints, ValueCounts
from paramserver.base import Doubles

MIN_ROWS = 100
MAX_COLUMNS = 32
"""The most columns that are examined, which bounds the time. Those with telling names come first."""
PERIODS = 10
MIN_DRIFT = 0.25
"""The share of the label's variation that time must explain to cause a warning.

For this measurement, the rows are grouped into `PERIODS` consecutive periods.
"""
MIN_ID_SHARE = 0.7
"""The share of the label's variation that a column named like an ID must explain for a warning."""
MIN_OTHER_SHARE = 0.98
"""The share of the label's variation that the groups of any other column must explain for a warning."""

_GROUP_NAME = re.compile(r"(?i)patient|subject|participant|person|speaker|device|account|group")
_TIME_NAME = re.compile(r"(?i)(^|[\W_])(date|time|timestamp|ts|day|week|month|year)$")


def has_telling_name(name: str) -> bool:
    """Return True if a column's name suggests that it holds groups or times."""
    return bool(_names_groups(name) or _TIME_NAME.search(name))


def _names_groups(name: str) -> bool:
    is_place = re.search(r"(?i)zip|post(al)?[_ ]?code", name)  # the same places recur in new data
    return bool(ID_NAME.search(name) or _GROUP_NAME.search(name)) and not is_place


def splits_at_random(config: DataConfig) -> bool:
    """Return True if the test or validation rows are drawn at random from `data.path`."""
    by_column = config.split_by_time is not None or config.split_by_group is not None
    return not by_column and config.test_path is None and bool(config.test or config.validation)


def find_split_leak(
    sample: pa.Table,
    labels: Sequence[str],
    formats: Mapping[str, InferredType],
    config: DataConfig,
) -> str | None:
    """Return a warning about the first column by which the rows should be split, if there is one.

    Args:
        sample: Some rows in their original order, with the label and the columns to examine.
        labels: The label columns, of which the first is examined.
        formats: The result of `infer_formats` for the sample.
        config: A recipe's `data` section.
    """
    label = labels[0]
    if (
        not splits_at_random(config)
        or len(sample) < MIN_ROWS
        or pa.types.is_nested(sample[label].type)
    ):
        return None
    classes = config.task != "regression"
    target = _codes(sample[label]) if classes else _numbers(sample, label, formats)
    if target is None:
        return None
    names = sorted(sample.column_names, key=lambda name: not has_telling_name(name))
    for name in [name for name in names if name not in labels][:MAX_COLUMNS]:
        for unit, share in _find_dependence(sample, name, formats, target, classes=classes):
            cause, future = {
                "time": ("the label drifts over the times in", "later times"),
                "group": ("the label is similar for rows with the same value in", "new values"),
            }[unit]
            return (
                f"the random split probably leaks: {cause} column {name!r} ({share:.0%} explained). "
                f"For scores that hold for {future}, train with "
                f"--set {shlex.quote(f'data.split_by_{unit}={name}')}"
            )
    return None


def _find_dependence(
    sample: pa.Table,
    name: str,
    formats: Mapping[str, InferredType],
    label: Doubles,
    *,
    classes: bool,
) -> Iterator[tuple[str, float]]:
    """Test whether the label depends strongly on the column ``name``, read as times or as groups.

    Each finding is "time" or "group", with the share of the label's variance that the column explains.
    """
    stored = sample[name].type
    is_id = _names_groups(name)
    is_date = is_moment(stored) or (name in formats and formats[name].input.kind == "date")
    if pa.types.is_time(stored):  # a time of day recurs
        return
    if is_date or _TIME_NAME.search(name):
        times = _numbers(sample, name, formats)
        if times is not None and (is_date or _count_time(times[~np.isnan(times)])):
            periods = np.where(np.isnan(times), np.nan, _ranks(times) * PERIODS // len(times))
            share = _explained(periods, label, classes=classes)
            if share >= MIN_DRIFT:
                yield "time", share
    if not (is_string(stored) or pa.types.is_integer(stored) or pa.types.is_floating(stored)):
        return
    if (pa.types.is_floating(stored) and not is_id) or (groups := _codes(sample[name])) is None:
        return
    if not FEW_VALUES <= np.nanmax(groups, initial=0) < len(groups) / 2:
        return
    share = _explained(groups, label, classes=classes)
    if share < (MIN_ID_SHARE if is_id else MIN_OTHER_SHARE):
        return
    if not ID_NAME.search(name) and (values := _numbers(sample, name, formats)) is not None:
        # A measurement is no group: adjacent values have similar labels, so it applies to new values.
        pairs = np.unique(values, return_inverse=True)[1] // 2
        if _explained(pairs.astype(np.float64), label, classes=classes) > 0.8 * share:
            return
    yield "group", share


def _count_time(numbers: Doubles) -> bool:
    """Return True if ``numbers`` look like points in time rather than durations.

    They do if they are sorted, or are as large as Unix times.
    """
    steps = np.diff(numbers)
    return bool((steps >= 0).all() or (steps <= 0).all() or numbers.min() > 1e7)


def _ranks(values: Doubles) -> Ints:
    return np.searchsorted(np.sort(values), values)


def _codes(column: pa.ChunkedArray) -> Doubles | None:
    """Number the distinct values of a column from 0, with NaN for a missing value."""
    try:
        codes = pc.dictionary_encode(plain_array(column)).indices
    except pa.ArrowException:
        return None
    return np.asarray(codes.to_numpy(zero_copy_only=False), np.float64)


def _numbers(sample: pa.Table, name: str, formats: Mapping[str, InferredType]) -> Doubles | None:
    """Return a column as numbers, or as seconds if it has dates; None if it has neither."""
    stored = sample[name].type
    source = Input(name=name, kind="date" if is_moment(stored) else "number")
    source = formats[name].input if name in formats else source
    numeric = pa.types.is_primitive(stored) or pa.types.is_decimal(stored) or is_string(stored)
    if not numeric or source.kind == "category":
        return None
    return np.asarray(source.read(sample[name], ValueCounts(strict=False)), np.float64)


def _explained(groups: Doubles, label: Doubles, *, classes: bool) -> float:
    """Return the share of the label's variance that lies between groups, which is about 0 for noise.

    This is the adjusted R² of a one-way analysis of variance. Classes count as one-hot vectors, and
    rows in which either value is NaN are ignored.
    """
    known = ~np.isnan(groups + label)
    codes = groups[known].astype(np.int64)
    label = label[known]
    sizes = np.bincount(codes)
    rows = len(label)
    freedom = rows - np.count_nonzero(sizes)
    if freedom < MIN_ROWS // 2 or label.min() == label.max():
        return 0.0
    if classes:
        counts = np.bincount(label.astype(np.int64))
        cells, tallies = np.unique(codes * len(counts) + label.astype(np.int64), return_counts=True)
        within = rows - (np.square(tallies) / sizes[cells // len(counts)]).sum()
        total = rows - np.square(counts).sum() / rows
    else:
        label = label - label.mean()
        total = np.square(label).sum()
        within = total - (np.square(np.bincount(codes, label)) / np.maximum(sizes, 1)).sum()
    return float(1 - within / freedom / (total / (rows - 1)))
