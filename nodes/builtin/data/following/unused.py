"""Finds what a follow run's fitted preprocessing cannot use in a file, so that health can report it."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Container
from fnmatch import fnmatchcase
from itertools import islice

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.following.file_log import MAX_PROBLEM_CHARS, FileLog
from nodes.builtin.data.following.partitions import folder_columns
from nodes.builtin.data.pipeline.inference import infer_column
from nodes.builtin.data.pipeline.values import Event, ValueCounts
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import TabularSchema
from nodes.errors import DataError
from paramserver.base import join_first, suppress_echo

MIN_ROWS = 10
MIN_FRACTION = 0.01
"""A problem is reported if it affects at least `MIN_ROWS` rows, and more than this part of a file."""
MIN_SAMPLE_ROWS = 100
"""In fewer rows, the id of an event cannot be told from a feature."""
RECENT_FILES = 10
"""Health reports what the model could not use in a file until this many more have been learned."""
COMPARED_FILES = 100
_ADVICE = "start a new run from more typical data, or accept this with follow.ignored_columns"
_LOST_VALUES: dict[Event, str] = {
    "unseen": "categories that are not in the model's vocabulary",
    "outside": "numbers that are clipped to the fitted range",
}


class ValueHistory:
    """Keeps the log free of the unusual values that most files have, such as a column's empty cells."""

    def __init__(self) -> None:
        self._shares = deque[dict[tuple[Event, str], float]](maxlen=COMPARED_FILES)

    def add(self, counts: ValueCounts, rows: int) -> ValueCounts:
        """Record the counts of a file with ``rows`` rows, and return those that are worth printing.

        Compared with every recent file, their share of the rows has more than doubled, or that of the
        other rows has more than halved. So a column that goes from 70 % to 100 % missing is printed.
        """
        risen = ValueCounts()
        shares = {}
        for event in counts.counts:
            for column, count in counts.by_column(event).items():
                key = (event, column)
                shares[key] = min(count / rows, 1)
                highest = max((file.get(key, 0) for file in self._shares), default=0)
                if shares[key] > min(2 * highest, (1 + highest) / 2):
                    risen.count(event, column, count, counts.examples.get(key))
        self._shares.append(shares)
        return risen


def is_frequent(count: int, rows: int) -> bool:
    """Return True if a problem in ``count`` of a file's ``rows`` rows is more than a few outliers."""
    return count >= MIN_ROWS and count > MIN_FRACTION * rows


def unused_values(counts: ValueCounts, rows: int) -> dict[str, str]:
    """Return a message for each column in which preprocessing has lost many values."""
    return {
        column: f"column {column!r} has {lost} in {count:,} of {rows:,} rows"
        for event, lost in _LOST_VALUES.items()
        for column, count in counts.counts.get(event, {}).items()
        if is_frequent(count, rows)
    }


def unused_columns(
    source: TabularData, name: str, known: TabularSchema, config: DataConfig
) -> dict[str, str]:
    """Return a message for each column of the file ``name`` that could be a feature, but is none.

    Such a column is new, or the first fit has found no use for it. A column that the recipe leaves out
    does not count.
    """
    if config.columns is not None or not (known.named and source.named):
        return {}
    partitions, ordering = folder_columns(name)
    dropped = [known.names[one] if isinstance(one, int) else one for one in config.drop]
    expected = {*known.columns, *known.labels, known.sample_weight, config.split_by_group}
    expected.update(ordering, dropped)
    patterns = [f"{column}.*" for column in dropped]
    patterns += [
        pattern for step in config.pipeline if step.type == "drop" for pattern in step.columns or ()
    ]
    unread = [
        column
        for column in source.names
        if column not in expected and not any(fnmatchcase(column, one) for one in patterns)
    ]
    useful = [column for column in unread if column not in known.names or column in partitions]
    if left_out := [column for column in unread if column not in useful]:
        # A column that the model does not read must not cost the file.
        with (
            contextlib.suppress(DataError),
            suppress_echo(),
            source.parse(left_out, any_type=True, head=True) as head,
        ):
            sample = head.sample(head.rows)
            if len(sample) >= MIN_SAMPLE_ROWS:
                useful += [one for one in left_out if not infer_column(one, sample[one]).unusable]
    return {column: f"the model does not read column {column!r}" for column in useful}


def describe_unused(log: FileLog, ignored: Container[str]) -> str:
    """Return the health warning about the columns that the model could not use lately, or ""."""
    messages: dict[str, str] = {}
    for file in islice(log.learnable_files(), RECENT_FILES):
        prefix = f"{file.name}: "
        for column, text in file.unused.items():
            if column not in ignored and column not in messages:
                messages[column] = f"{prefix}{text}"[:MAX_PROBLEM_CHARS]
                prefix = ""
    warning = join_first(list(messages.values()), 3, separator="; ")
    if any(messages):  # bad rows belong to no column, and the advice does not help with them
        warning += f": {_ADVICE}"
    return warning
