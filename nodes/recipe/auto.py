"""A recipe for a person's own file of data, made of what is in it.

It says what it chooses, and by which key to change it. What is given stays; columns that ``data.drop``
names are left out beside those that are found to be useless, unless it is empty.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection
from typing import Any

import numpy as np

from nodes.data import load_dataset
from nodes.data.config import DataConfig
from nodes.data.readers.csv.form import CsvFormat
from nodes.data.readers.images import list_images
from nodes.data.readers.npz import TRAINING, read_pair
from nodes.data.readers.tables import TABLES, open_table
from nodes.data.sources import find_in_root
from nodes.data.tables.choosing import choose_features, find_column
from nodes.data.tables.features import kind_of, read_numbers
from nodes.data.tables.labels import clean_labels
from nodes.data.tables.load import counts_rows
from nodes.data.tables.table import NAMELESS, Column, Numbers, Table, Texts
from nodes.errors import DataError
from paramserver.base.wording import echo, pluralize, suppress_echo

MAX_NUMBERED_CLASSES = 20
"""A label with more different numbers is taken for a quantity."""
INDEX = re.compile(rf"{NAMELESS}\d+|.*(?:id|idx|index|row|nr|no|number|#)", re.IGNORECASE)
"""Names of columns that are no features if they only count the rows."""
DATES = "dates"
IMAGE_SIZE = 64
TEXT_RECIPE = "charlm-transformer"
"""The recipe that learns to continue a text."""
STEPS = 1000
"""Steps of training that are enough for most tables; a small one is learned by heart in more."""
EPOCHS = (5, 100)


def recipe_for(config: DataConfig, given: Collection[str]) -> dict[str, Any]:
    """Return the recipe for the data of ``config``, as a document without their path.

    Keys in ``given`` stay.

    Raises:
        DataError: the file cannot be read, is a text, or leaves it open what its label is.
    """
    config = find_in_root(config)
    if config.kind == "text":
        raise DataError(f"{config.path}: a text needs another kind of model: {_with_text(config)}")
    if config.kind in TABLES:
        try:
            with suppress_echo():  # what is to be said of the file itself is said when it is loaded
                table, label = _read(config)
        except DataError as error:
            if config.source is None and config.path and config.path.suffix.lower() == ".txt":
                raise DataError(
                    f"{error}; if it is no table but a text, {_with_text(config)}"
                ) from None
            raise
        data, rows = _choose(table, label, config, given), len(table)
    elif config.kind == "images":
        assert config.path is not None
        data, rows = {"source": "images"}, max(len(list_images(config.path)), 1)
        if "data.image_size" not in given:
            data["image_size"] = IMAGE_SIZE
            echo(
                f"{config.path}: images are brought to {IMAGE_SIZE} by {IMAGE_SIZE} pixels; "
                "--set data.image_size=[HEIGHT,WIDTH] changes that"
            )
    else:
        open_task = config.kind == "npz" and not {"data.task", "data.classes"} & set(given)
        data = _choose_task(config) if open_task else {}
        with suppress_echo():
            rows = load_dataset(config.model_copy(update=data)).examples
    batch_size = 16 if rows < 1000 else 32 if rows < 10_000 else 128 if rows < 100_000 else 512
    units = (32, 16) if rows < 10_000 else (128, 64)
    fewest, most = EPOCHS
    return {
        "data": data,
        "model": {"layers": [*({"units": one} for one in units), {}], "init": "he"},
        "train": {
            "optimizer": "adam",
            "learning_rate": 0.002,
            "batch_size": batch_size,
            "epochs": min(max(math.ceil(STEPS * batch_size / rows), fewest), most),
        },
    }


def _with_text(config: DataConfig) -> str:
    """Return how to train on a text."""
    command = shlex.join(["paramserver", "train", TEXT_RECIPE, "--data", str(config.path)])
    return f"`{command}` learns to continue it"


def _read(config: DataConfig) -> tuple[Table, str]:
    """Return the table of a file with all columns that may be features, and its label's name."""
    assert config.path is not None
    file = open_table(config.path, CsvFormat.of(config), (), config.kind)
    label = find_column(file, config.label, "data.label")
    names = choose_features(file, label, config)
    return clean_labels(file.read([*names, label]), label), label


def _choose(
    table: Table, label: str, config: DataConfig, given: Collection[str]
) -> dict[str, object]:
    """Return what a table decides of ``data``, and say it.

    Raises:
        DataError: the label seems to be a number, but some rows have a text; it names the line.
    """

    def key(name: str) -> str | int:
        return name if table.named else int(name)

    chosen: dict[str, object] = {"label": key(label), "task": config.task}
    column = table.columns[label]
    if not {"data.task", "data.classes"} & set(given):
        _refuse_odd_numbers(table, label)
        chosen["task"] = "regression" if _is_quantity(column) else "classification"
    last = "" if "data.label" in given else " (the last column: --label names another)"
    other = (
        "(--set data.task=classification predicts classes)"
        if chosen["task"] == "regression"
        else "(--set data.task=regression predicts numbers)"
    )
    echo(
        f"{table.path}: {chosen['task']} of {table.call(label)}{last}, which has "
        f"{_different(column)}{'' if isinstance(column, Texts) else f' {other}'}"
    )
    features = [name for name in table.columns if name != label]
    useless = {name: why for name in features if (why := _why_useless(name, table.columns[name]))}
    kept = "data.columns" in given or ("data.drop" in given and not config.drop)
    if kept or len(useless) == len(features):
        useless = {}
    if useless:
        chosen["drop"] = [*config.drop, *map(key, useless)]
        told = ", ".join(f"{name!r} ({why})" for name, why in useless.items())
        dates = (
            "" if DATES not in useless.values() else "; make numbers of dates to learn from them"
        )
        echo(
            f"{table.path}: left out {told}{dates}; --set data.columns=NAME,NAME chooses what to learn "
            "from"
        )
    if any(table.columns[name].empty.any() for name in features if name not in useless):
        chosen["missing"] = "mean"
    if table.decimal == ",":
        chosen["decimal"] = ","  # a later file may be too short to tell
    return chosen


def _refuse_odd_numbers(table: Table, label: str) -> None:
    """Raise DataError if a label's texts are numbers with signs, or faults among numbers."""
    column = table.columns[label]
    if isinstance(column, Texts) and kind_of(column) in ("stray texts", "numbers with signs"):
        try:
            read_numbers(table, label)
        except DataError as error:
            raise DataError(
                f"{error}: correct it, or predict classes with --set data.task=classification"
            ) from None


def _choose_task(config: DataConfig) -> dict[str, object]:
    """Return ``data.task`` for the arrays of an .npz file, and say it if they hold a quantity."""
    assert config.path is not None
    with suppress_echo():
        (_, x), (what, y) = read_pair(config.path, [TRAINING])
    if y.dtype.kind not in "buif":
        return {}
    column = Numbers(y.reshape(-1).astype(np.float64))
    kinds = x.ndim > 2 and y.dtype.kind != "f"  # images may be of many kinds
    if kinds or not _is_quantity(column):
        return {}
    echo(
        f"{what} has {_different(column)}: regression "
        "(--set data.task=classification predicts classes)"
    )
    return {"task": "regression"}


def _is_quantity(column: Column) -> bool:
    """Return True if a label is a number to predict, not the number of a class."""
    if isinstance(column, Texts):
        return False
    there = np.unique(column.values[~column.empty])
    return len(there) > MAX_NUMBERED_CLASSES or bool((there != np.floor(there)).any())


def _different(column: Column) -> str:
    if isinstance(column, Texts):
        return pluralize(len(column.texts), "different text")
    return pluralize(len(np.unique(column.values[~column.empty])), "different number")


def _why_useless(name: str, column: Column) -> str:
    """Return why nothing can be learned from a column, "" if that is not plain to see."""
    if column.empty.all():
        return "empty"
    if counts_rows(column) and INDEX.fullmatch(name):
        return "counts the rows"
    kind = kind_of(column) if isinstance(column, Texts) else None
    if kind == "dates":
        return DATES
    return _different(column) if kind == "names" else ""
