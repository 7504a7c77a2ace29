"""What becomes of empty cells: ``data.missing``."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from nodes.data.config import Missing
from nodes.data.tables.table import Table
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize


def treat_empty(
    table: Table, features: Sequence[str], label: str | None, missing: Missing
) -> Table:
    """Return a table whose empty cells may stay, without the rows that ``missing`` "drop" leaves out.

    A label is never filled in, so its empty cells are left to `read_labels` unless rows are dropped.

    Raises:
        DataError: an empty cell is refused, or no row is left.
    """
    empty = {name: table.columns[name].missing for name in features}
    counts = {name: int(cells.sum()) for name, cells in empty.items() if cells.any()}
    if missing == "drop":
        if label is not None:
            empty[label] = table.columns[label].missing
        whole = np.flatnonzero(~np.logical_or.reduce(list(empty.values())))
        if len(whole) == len(table):
            return table
        if not len(whole):
            raise DataError(
                f'{table.path}: every row has an empty cell, so data.missing = "drop" leaves none: '
                f"leave out columns with data.drop ({_told(counts)})"
            )
        gone = len(table) - len(whole)
        echo(
            f"{table.path}: {gone:,} of {pluralize(len(table), 'row')} left out, as a cell is empty "
            f"(data.missing)"
        )
        return table.take(whole)
    if counts and missing == "error":
        name = next(iter(counts))
        row = int(empty[name].argmax())
        also = f", as in {counts[name]:,} of {len(table):,} rows" if counts[name] > 1 else ""
        raise DataError(
            f"{table.at(row)}: {table.describe_column(name)} is empty{also}: fill it in, or train with "
            'data.missing = "mean" (of its column) or "drop" (the row)'
        )
    if counts:
        cells = pluralize(sum(counts.values()), "empty cell")
        mean = "mean (data.missing)" if label is not None else "mean in training"
        echo(f"{table.path}: {cells} ({_told(counts)}) count as their column's {mean}")
    return table


def _told(counts: dict[str, int], most: int = 5) -> str:
    ordered = sorted(counts.items(), key=lambda one: -one[1])
    more = f" and {len(counts) - most} more" if len(counts) > most else ""
    return ", ".join(f"{name!r} {count:,}" for name, count in ordered[:most]) + more
