"""Converts tabular files to a training `Dataset`, or to inputs for a trained model."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import numpy as np

from nodes.data.assemble import Examples, assemble
from nodes.data.config import DataConfig, MissingPolicy, dataset_name, drop_columns_option
from nodes.data.dataset import Dataset
from nodes.data.error_messages import join_first
from nodes.data.label_encoding import LabelEncoder
from nodes.data.schema import InputColumn, TableLayout
from nodes.data.tables.features import TableFeatures, build_features, infer_columns
from nodes.data.tables.labels import find_classes, mark_missing_labels, read_labels
from nodes.data.tables.missing_values import handle_missing
from nodes.data.tables.selection import (
    TableFile,
    choose_features,
    find_column,
    match_features,
    table_layout,
)
from nodes.data.tables.table import Column, NumericColumn, StringColumn, Table
from nodes.errors import DataError
from paramserver.base.wording import echo

MIN_ROW_INDEX_ROWS = 10

Opener = Callable[[Path, Collection[str]], TableFile]
"""Opens a table, given its path and the expected column names, which help to detect its header."""


def load_tables(config: DataConfig, open_file: Opener) -> Dataset:
    """Load the table `data.path`, and `data.test_path` and `data.validation_path` if set.

    Raises:
        DataError: A file is missing or invalid. The message names the file and the line or column.
    """
    assert config.path is not None
    file = open_file(config.path, ())
    label = find_column(file, config.label, "data.label")
    names = choose_features(file, label, config)
    layout = table_layout(file, names, label)
    strings = {label} if config.task == "classification" else set()
    table = mark_missing_labels(file.read([*names, label], strings), label)
    # Before `handle_missing`: report unusable columns first, as they often have missing values.
    columns = infer_columns(table, names, config.drop)
    table = handle_missing(table, names, label, config.missing)
    encoder = find_classes(table, label, config.classes) if strings else None
    _report_columns(table, names, config.drop)
    train = Examples(build_features(table, names, columns), read_labels(table, label, encoder))

    def read_split(path: Path | None) -> Examples | None:
        if path is None:
            return None
        other = open_file(path, names if file.named else ())
        label_column = label if file.named else config.label
        return read_labeled_table(other, columns, label_column, encoder, config.missing, layout)

    return assemble(
        dataset_name(config.path),
        config,
        train,
        read_split(config.test_path),
        read_split(config.validation_path),
        outputs=len(encoder.names) if encoder is not None else 1,
        shape=(train.x.shape[1],),
        pixels=config.rescale_pixels is True,
        fill=config.missing == "mean",
        class_names=encoder.names if encoder is not None else (),
        columns=columns,
        label=label if file.named else "",
        layout=layout,
    )


def read_labeled_table(
    file: TableFile,
    columns: Sequence[InputColumn],
    label: str | int,
    encoder: LabelEncoder | None,
    missing: MissingPolicy,
    layout: TableLayout | None,
) -> Examples:
    """Read a model's feature columns, with class indices, or with targets if ``encoder`` is None.

    Raises:
        DataError: A feature column or the label column is missing, or a value is invalid.
    """
    names, label_name = match_features(file, columns, label, layout)
    if label_name is None:
        name = f" {label!r}" if isinstance(label, str) else ""
        raise DataError(f"{file.path}: has no label column{name}, which evaluation requires")
    strings = _categorical_names(names, columns) | ({label_name} if encoder is not None else set())
    table = mark_missing_labels(file.read([*names, label_name], strings), label_name)
    table = handle_missing(table, names, label_name, missing)
    return Examples(build_features(table, names, columns), read_labels(table, label_name, encoder))


def read_feature_table(
    file: TableFile,
    columns: Sequence[InputColumn],
    label: str | int,
    layout: TableLayout | None = None,
    *,
    fill: bool,
) -> TableFeatures:
    """Read a model's feature columns for prediction, ignoring the label column if there is one.

    Rows are never dropped, since each needs a prediction. ``fill`` is True if the model can impute
    missing values; otherwise they are errors.

    Raises:
        DataError: A feature column is missing, or a value is invalid.
    """
    names, _ = match_features(file, columns, label, layout)
    table = file.read(names, _categorical_names(names, columns))
    handle_missing(table, names, None, "mean" if fill else "error")
    return build_features(table, names, columns)


def _categorical_names(names: Sequence[str], columns: Sequence[InputColumn]) -> set[str]:
    return {name for name, c in zip(names, columns, strict=True) if c.categories is not None}


def _report_columns(table: Table, names: Sequence[str], dropped: Sequence[str | int]) -> None:
    """Print the columns that are one-hot encoded, and warn about those that look like a row index."""
    strings = {name: c for name in names if isinstance(c := table.columns[name], StringColumn)}
    encoded = [f"{name!r} ({len(column.strings)})" for name, column in strings.items()]
    if encoded:
        echo(f"{table.path}: one-hot encoding {join_first(encoded)}")
    index_columns = [name for name in names if is_row_index(table.columns[name])]
    option = drop_columns_option([*dropped, *map(table.key, index_columns)])
    for name in index_columns:
        echo(
            f"{table.path}: {table.describe_column(name)} looks like a row index but is used as a "
            f"feature: drop it with {option}"
        )


def is_row_index(column: Column) -> bool:
    """Return True if a column has at least `MIN_ROW_INDEX_ROWS` values that increase by 1 per row."""
    if not isinstance(column, NumericColumn) or len(column) < MIN_ROW_INDEX_ROWS:
        return False
    return bool((np.diff(column.values) == 1).all())
