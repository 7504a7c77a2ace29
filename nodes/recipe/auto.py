"""Inference of a recipe from a user's data file.

Each choice is printed together with the key that overrides it. Keys that the user set are kept.
Uninformative columns are added to `data.drop`, unless the user set it to an empty list.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection
from typing import Any

import numpy as np

from nodes.data import load_dataset
from nodes.data.config import TABLE_SOURCES, DataConfig
from nodes.data.readers.csv.dialect import CsvOptions
from nodes.data.readers.npz import read_y
from nodes.data.readers.tables import open_table
from nodes.data.sources import resolve_paths
from nodes.data.tables.features import classify_strings, read_numbers
from nodes.data.tables.labels import mark_missing_labels
from nodes.data.tables.load import is_row_index
from nodes.data.tables.selection import choose_features, find_column
from nodes.data.tables.table import UNNAMED_PREFIX, Column, NumericColumn, StringColumn, Table
from nodes.errors import DataError
from nodes.recipe.image_defaults import infer_directory_recipe
from paramserver.base.wording import echo, pluralize, suppress_echo

MAX_INTEGER_CLASSES = 20
"""An integer label with more distinct values than this is treated as a regression target."""
INDEX_COLUMN_NAME = re.compile(
    rf"{UNNAMED_PREFIX}\d+|.*(?:id|idx|index|row|nr|no|number|#)", re.IGNORECASE
)
"""Matches the names of columns that are dropped if their values are just row numbers."""
DATES = "dates"
TEXT_RECIPE = "charlm-transformer"
"""The bundled recipe to suggest for plain text."""
TARGET_STEPS = 1000
"""Enough training steps for most tables. Small tables overfit with more."""
EPOCH_RANGE = (5, 100)


def infer_recipe(config: DataConfig, given: Collection[str]) -> dict[str, Any]:
    """Choose a model and training settings for a dataset.

    Args:
        config: The `data` section so far.
        given: The dotted keys that the user set.

    Returns:
        A recipe document, without the data's path.

    Raises:
        DataError: The file is unreadable or plain text, or its label column is ambiguous.
    """
    config = resolve_paths(config)
    if config.kind == "text":
        raise DataError(f"{config.path}: plain text needs a language model: {_text_hint(config)}")
    if config.kind in TABLE_SOURCES:
        try:
            with suppress_echo():  # the file's warnings are printed when it is loaded for training
                table, label = _read(config)
        except DataError as error:
            if config.source is None and config.path and config.path.suffix.lower() == ".txt":
                raise DataError(
                    f"{error}; if this is plain text, it needs a language model: {_text_hint(config)}"
                ) from None
            raise
        data, rows = _infer_data_keys(table, label, config, given), len(table)
    elif config.kind == "images":
        return infer_directory_recipe(config, given)
    else:
        infer_task = config.kind == "npz" and not {"data.task", "data.classes"} & set(given)
        data = _infer_npz_task(config) if infer_task else {}
        with suppress_echo():
            rows = load_dataset(config.model_copy(update=data)).examples
    batch_size = 16 if rows < 1000 else 32 if rows < 10_000 else 128 if rows < 100_000 else 512
    units = (32, 16) if rows < 10_000 else (128, 64)
    min_epochs, max_epochs = EPOCH_RANGE
    return {
        "data": data,
        "model": {"layers": [*({"units": width} for width in units), {}], "init": "he"},
        "train": {
            "optimizer": "adam",
            "learning_rate": 0.002,
            "batch_size": batch_size,
            "epochs": min(max(math.ceil(TARGET_STEPS * batch_size / rows), min_epochs), max_epochs),
        },
    }


def _text_hint(config: DataConfig) -> str:
    """Return a hint with the command that trains on a text file."""
    command = shlex.join(["paramserver", "train", TEXT_RECIPE, "--data", str(config.path)])
    return f"`{command}` trains such a model"


def _read(config: DataConfig) -> tuple[Table, str]:
    """Return the file's candidate feature columns and label as a table, and the label's name."""
    assert config.path is not None
    file = open_table(config.path, CsvOptions.for_training(config), (), config.kind)
    label = find_column(file, config.label, "data.label")
    names = choose_features(file, label, config)
    return mark_missing_labels(file.read([*names, label]), label), label


def _infer_data_keys(
    table: Table, label: str, config: DataConfig, given: Collection[str]
) -> dict[str, object]:
    """Return the `data` keys inferred from a table, and print the choices.

    Raises:
        DataError: The label column is mostly numeric but has text values. The message names a line.
    """

    inferred: dict[str, object] = {"label": table.key(label), "task": config.task}
    column = table.columns[label]
    if not {"data.task", "data.classes"} & set(given):
        _reject_malformed_numbers(table, label)
        inferred["task"] = "regression" if _is_continuous(column) else "classification"
    last = "" if "data.label" in given else " (the last column; --label selects another)"
    other = (
        "(--set data.task=classification predicts classes)"
        if inferred["task"] == "regression"
        else "(--set data.task=regression predicts numbers)"
    )
    echo(
        f"{table.path}: {inferred['task']} of {table.describe_column(label)}{last}, which has "
        f"{_describe_distinct(column)}{'' if isinstance(column, StringColumn) else f' {other}'}"
    )
    features = [name for name in table.columns if name != label]
    reasons = {
        name: reason for name in features if (reason := _drop_reason(name, table.columns[name]))
    }
    keep_all = "data.columns" in given or ("data.drop" in given and not config.drop)
    if keep_all or len(reasons) == len(features):
        reasons = {}
    if reasons:
        inferred["drop"] = [*config.drop, *map(table.key, reasons)]
        listed = ", ".join(f"{name!r} ({reason})" for name, reason in reasons.items())
        dates = "" if DATES not in reasons.values() else "; convert dates to numbers to use them"
        echo(
            f"{table.path}: dropped {listed}{dates}; --set data.columns=NAME,NAME selects the "
            "features"
        )
    if any(table.columns[name].missing.any() for name in features if name not in reasons):
        inferred["missing"] = "mean"
    if table.decimal == ",":
        inferred["decimal"] = ","  # a later file may be too short for detection
    return inferred


def _reject_malformed_numbers(table: Table, label: str) -> None:
    """Raise DataError if a text label is really numeric, with symbols or a few invalid values."""
    column = table.columns[label]
    kind = classify_strings(column) if isinstance(column, StringColumn) else None
    if kind in ("mostly numbers", "formatted numbers"):
        try:
            read_numbers(table, label)
        except DataError as error:
            raise DataError(
                f"{error}: correct it, or predict classes with --set data.task=classification"
            ) from None


def _infer_npz_task(config: DataConfig) -> dict[str, object]:
    """Return `data.task` for an .npz file, and print it, if the labels are continuous."""
    assert config.path is not None
    with suppress_echo():
        shape, (source, y) = read_y(config.path)
    if y.dtype.kind not in "buif":
        return {}
    column = NumericColumn(y.reshape(-1).astype(np.float64))
    image_labels = len(shape) > 2 and y.dtype.kind != "f"  # image datasets can have many classes
    if image_labels or not _is_continuous(column):
        return {}
    echo(
        f"{source} has {_describe_distinct(column)}: regression "
        "(--set data.task=classification predicts classes)"
    )
    return {"task": "regression"}


def _is_continuous(column: Column) -> bool:
    """Return True if a label column looks like a regression target rather than class ids."""
    if isinstance(column, StringColumn):
        return False
    distinct = np.unique(column.values[~column.missing])
    return len(distinct) > MAX_INTEGER_CLASSES or bool((distinct != np.floor(distinct)).any())


def _describe_distinct(column: Column) -> str:
    if isinstance(column, StringColumn):
        return pluralize(len(column.strings), "distinct string")
    return pluralize(len(np.unique(column.values[~column.missing])), "distinct number")


def _drop_reason(name: str, column: Column) -> str:
    """Return the reason why a column is clearly uninformative, or "" to keep it."""
    if column.missing.all():
        return "empty"
    if is_row_index(column) and INDEX_COLUMN_NAME.fullmatch(name):
        return "row index"
    kind = classify_strings(column) if isinstance(column, StringColumn) else None
    if kind == "dates":
        return DATES
    return _describe_distinct(column) if kind == "identifiers" else ""
