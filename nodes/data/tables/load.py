"""From files of named columns to a data set, and to rows for a trained model."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from nodes.data.assemble import Examples, assemble, split
from nodes.data.config import DataConfig, Missing, dataset_name, drop_columns_option
from nodes.data.dataset import Dataset
from nodes.data.label_encoding import LabelEncoder
from nodes.data.schema import InputColumn, TableLayout
from nodes.data.tables.features import TableFeatures, know_columns, make_features
from nodes.data.tables.labels import find_classes, mark_missing_labels, read_labels
from nodes.data.tables.missing_values import treat_empty
from nodes.data.tables.selection import (
    TableFile,
    choose_features,
    find_column,
    lay_out,
    match_features,
)
from nodes.data.tables.table import Column, NumericColumn, StringColumn, Table
from nodes.errors import DataError
from paramserver.base.wording import echo

MAX_TOLD = 10
FEWEST_COUNTED = 10

Opener = Callable[[Path, Collection[str]], TableFile]
"""Opens a file; the names that it should have help to tell its header from a row."""


def load_tables(config: DataConfig, opened: Opener) -> Dataset:
    """Read ``data.path``, and ``data.test_path`` and ``data.validation_path`` if they are given.

    Raises DataError, one line that names the file, and the line or column if there is one.
    """
    assert config.path is not None
    file = opened(config.path, ())
    label = find_column(file, config.label, "data.label")
    names = choose_features(file, label, config)
    layout = lay_out(file, names, label)
    strings = {label} if config.task == "classification" else set()
    table = mark_missing_labels(file.read([*names, label], strings), label)
    # Before `treat_empty`: columns that are left out may have empty cells.
    columns = know_columns(table, names, config.drop)
    table = treat_empty(table, names, label, config.missing)
    codes = find_classes(table, label, config.classes) if strings else None
    _tell(table, names, config.drop)
    train = Examples(make_features(table, names, columns), read_labels(table, label, codes))

    def other(path: Path) -> Examples:
        place: str | int = label if file.named else config.label
        return read_labeled_table(
            opened(path, names if file.named else ()), columns, place, codes, config.missing, layout
        )

    if config.test_path is not None:
        test = other(config.test_path)
    else:
        train, test = split(train, config.task, config.test, seed=config.split_seed)
    held = config.validation
    data = assemble(
        dataset_name(config.path),
        config.task,
        train,
        test,
        outputs=len(codes.names) if codes is not None else 1,
        shape=(train.x.shape[1],),
        pixels=config.rescale_pixels is True,
        standardize=config.standardize,
        split_seed=config.split_seed,
        fill=config.missing == "mean",
        class_names=codes.names if codes is not None else (),
        validation=other(config.validation_path) if config.validation_path is not None else held,
    )
    schema = replace(data.schema, columns=columns, label=label if file.named else "", layout=layout)
    return replace(data, schema=schema)


def read_labeled_table(
    file: TableFile,
    columns: Sequence[InputColumn],
    label: str | int,
    codes: LabelEncoder | None,
    missing: Missing,
    layout: TableLayout | None,
) -> Examples:
    """Read features as a model knows them, and classes as ``codes`` number them, or targets.

    Raises DataError as `load_tables`, also if a column is missing.
    """
    names, place = match_features(file, columns, label, layout)
    if place is None:
        raise DataError(
            f"{file.path}: has no label column"
            + (f" {label!r}" if isinstance(label, str) else "")
            + ", but it takes labels to compare with"
        )
    strings = _texts(names, columns) | ({place} if codes is not None else set())
    table = mark_missing_labels(file.read([*names, place], strings), place)
    table = treat_empty(table, names, place, missing)
    return Examples(make_features(table, names, columns), read_labels(table, place, codes))


def read_feature_table(
    file: TableFile,
    columns: Sequence[InputColumn],
    label: str | int,
    layout: TableLayout | None = None,
    *,
    fill: bool,
) -> TableFeatures:
    """Read features as a model knows them; the label's column is passed over if there is one.

    ``fill`` is True if the model takes its own value for an empty cell. Each row gets its answer, so
    none is dropped. Raises DataError as `read_labeled_table`.
    """
    names, _ = match_features(file, columns, label, layout)
    table = file.read(names, _texts(names, columns))
    treat_empty(table, names, None, "mean" if fill else "error")
    return make_features(table, names, columns)


def _texts(names: Sequence[str], columns: Sequence[InputColumn]) -> set[str]:
    return {name for name, one in zip(names, columns, strict=True) if one.categories is not None}


def _tell(table: Table, names: Sequence[str], dropped: Sequence[str | int]) -> None:
    """Say what a person may not expect: columns of categories, and those that only count the rows."""
    strings = {name: table.columns[name] for name in names}
    told = [
        f"{name!r} ({len(one.strings)})"
        for name, one in strings.items()
        if isinstance(one, StringColumn)
    ]
    if told:
        more = f" and {len(told) - MAX_TOLD} more" if len(told) > MAX_TOLD else ""
        echo(f"{table.path}: texts are categories: {', '.join(told[:MAX_TOLD])}{more}")
    counting = [name for name in names if is_row_index(table.columns[name])]
    option = drop_columns_option([*dropped, *map(table.key, counting)])
    for name in counting:
        echo(
            f"{table.path}: {table.describe_column(name)} only counts the rows, but is trained on: leave it out "
            f"with {option}"
        )


def is_row_index(column: Column) -> bool:
    """Return True if a column numbers the rows in their order, as the index of a table does."""
    if not isinstance(column, NumericColumn) or len(column) < FEWEST_COUNTED:
        return False
    return bool((np.diff(column.values) == 1).all())
