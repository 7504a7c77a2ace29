"""Inference of a recipe from a user's data file.

Each choice is printed together with the key that overrides it. Keys that the user set are kept.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Collection
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.data import load_dataset
from nodes.data.config import TABLE_SOURCES, DataConfig
from nodes.data.readers.npz import read_y
from nodes.data.remote.mirror import local_sources
from nodes.data.sources import resolve_paths
from nodes.errors import DataError
from nodes.recipe.image_defaults import infer_directory_recipe
from paramserver.base.wording import echo, pluralize, suppress_echo

MAX_INTEGER_CLASSES = 20
"""An integer label with more distinct values than this is treated as a regression target."""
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
    with local_sources(resolve_paths(config)) as local:
        return _infer_recipe(local, config, given)


def _infer_recipe(config: DataConfig, source: DataConfig, given: Collection[str]) -> dict[str, Any]:
    """Infer from the local files ``config``. Datasets are loaded from ``source``, as training will."""
    if config.kind == "text":
        raise DataError(f"{config.path}: plain text needs a language model: {_text_hint(config)}")
    if config.kind in TABLE_SOURCES:
        try:
            data = _infer_table_keys(config, given)
            with suppress_echo():  # its notes are printed when training finds it in the cache
                rows = load_dataset(source.model_copy(update=data)).examples
        except DataError as error:
            if config.source is None and config.path and config.path.suffix.lower() == ".txt":
                raise DataError(
                    f"{error}; if this is plain text, it needs a language model: {_text_hint(config)}"
                ) from None
            raise
    elif config.kind == "images":
        return infer_directory_recipe(config, given)
    else:
        infer_task = config.kind == "npz" and not {"data.task", "data.classes"} & set(given)
        data = _infer_npz_task(config) if infer_task else {}
        with suppress_echo():
            rows = load_dataset(source.model_copy(update=data)).examples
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


def _infer_table_keys(config: DataConfig, given: Collection[str]) -> dict[str, object]:
    """Return `data.label` and `data.task` for a table, and print the choices.

    Raises:
        DataError: The label column is mostly numeric but has text values. The message names a line.
    """
    from nodes.data.tables.task_inference import summarize_label  # slow to import

    task, infer = config.task, not {"data.task", "data.classes"} & set(given)
    with suppress_echo():
        label = summarize_label(config, strict=infer)
    if infer and label.numbers is not None and _is_continuous(np.array(label.numbers, float)):
        task = "regression"
    last = "" if "data.label" in given else " (the last column; --label selects another)"
    values = pluralize(label.distinct, "distinct string")
    if label.numbers is not None:
        other = "classification predicts classes"
        other = other if task == "regression" else "regression predicts numbers"
        values = f"{pluralize(label.distinct, 'distinct number')} (--set data.task={other})"
    echo(f"{config.path}: {task} of {label.description}{last}, which has {values}")
    return {"label": label.key, "task": task}


def _infer_npz_task(config: DataConfig) -> dict[str, object]:
    """Return `data.task` for an .npz file, and print it, if the labels are continuous."""
    assert config.path is not None
    with suppress_echo():
        shape, (source, y) = read_y(config.path)
    if y.dtype.kind not in "buif":
        return {}
    distinct = np.unique(y[~np.isnan(y)].astype(np.float64))
    image_labels = len(shape) > 2 and y.dtype.kind != "f"  # image datasets can have many classes
    if image_labels or not _is_continuous(distinct):
        return {}
    echo(
        f"{source} has {pluralize(len(distinct), 'distinct number')}: regression "
        "(--set data.task=classification predicts classes)"
    )
    return {"task": "regression"}


def _is_continuous(distinct: npt.NDArray[np.float64]) -> bool:
    """Return True if distinct labels look like a regression target rather than class ids."""
    return len(distinct) > MAX_INTEGER_CLASSES or bool((distinct != np.floor(distinct)).any())
