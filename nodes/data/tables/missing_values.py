"""Applies the `data.missing` policy to a table."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from nodes.data.config import MissingPolicy
from nodes.data.error_messages import join_first
from nodes.data.tables.table import Table
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize


def handle_missing(
    table: Table, features: Sequence[str], label: str | None, missing: MissingPolicy
) -> Table:
    """Reject, drop or report the missing values in a table.

    With "mean", the values stay missing here and `Transform` imputes them. Labels are never
    imputed: unless their rows are dropped, `read_labels` rejects missing ones.

    Returns:
        The table, without incomplete rows if the policy is "drop".

    Raises:
        DataError: A feature is missing and the policy is "error", or all rows were dropped.
    """
    masks = {name: table.columns[name].missing for name in features}
    counts = {name: int(cells.sum()) for name, cells in masks.items() if cells.any()}
    if missing == "drop":
        if label is not None:
            masks[label] = table.columns[label].missing
        complete = np.flatnonzero(~np.logical_or.reduce(list(masks.values())))
        if len(complete) == len(table):
            return table
        if not len(complete):
            raise DataError(
                f'{table.path}: every row has a missing value, so data.missing = "drop" would drop '
                f"them all: exclude incomplete columns with data.drop ({_format_counts(counts)})"
            )
        dropped = len(table) - len(complete)
        echo(
            f"{table.path}: dropped {dropped:,} of {pluralize(len(table), 'row')} with missing "
            "values (data.missing)"
        )
        return table.take(complete)
    if counts and missing == "error":
        name = next(iter(counts))
        row = int(masks[name].argmax())
        extent = f" (in {counts[name]:,} of {len(table):,} rows)" if counts[name] > 1 else ""
        raise DataError(
            f"{table.locate_row(row)}: missing value in {table.describe_column(name)}{extent}: "
            'fill it in, or train with data.missing = "mean" or "drop"'
        )
    if counts:
        cells = pluralize(sum(counts.values()), "missing value")
        mean = "mean (data.missing)" if label is not None else "mean"
        echo(f"{table.path}: imputed {cells} ({_format_counts(counts)}) with the training {mean}")
    return table


def _format_counts(counts: dict[str, int]) -> str:
    ordered = sorted(counts.items(), key=lambda item: -item[1])
    return join_first([f"{name!r}: {count:,}" for name, count in ordered], 5)
