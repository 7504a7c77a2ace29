"""Adapts the defaults of a recipe to a run that never ends, and that has seen only its first file."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data import DataConfig, Dataset
from nodes.builtin.data.config import TABULAR_FORMATS, infer_source
from nodes.builtin.data.following.reading import file_path, wait_for_first_file, watch
from nodes.builtin.data.pipeline.defaults import calendar_parts, span_in_days
from nodes.builtin.data.pipeline.inference import FEW_VALUES, ID_NAME, infer_column
from nodes.builtin.data.pipeline.unix_times import TIME_NAME, infer_unix_time
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.remote.mirror import local_sources
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.data.tabular.opening import open_split
from nodes.builtin.data.tabular.selection import choose_features, find_labels, list_names
from nodes.builtin.data.tabular.training import SAMPLE_ROWS
from nodes.builtin.recipe.auto import infer_recipe, may_be_sparse
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.dense_defaults import UNKNOWN_MODEL_RATE
from paramserver.base import pluralize, suppress_echo

MIN_BATCH_SIZE = 32
"""A tiny first file must not leave all later files with minibatches of a few rows."""
FEW_ROWS = 1000
"""A first file with fewer rows says little about the ranges of numbers in later files."""
MAX_EVENT_DAYS = 32
"""Dates that span fewer days in the first file are taken for the times of its events.

Other dates, such as birthdays, will have about the same range in later files.
"""
_RECURRING = re.compile(
    r"(?i)user|customer|item|product|movie|film|song|artist|^(uid|sku|ad(_?id)?)$"
)
"""Matches the names of ids that later files will repeat, even if the first file does not."""


def first_file_keys(recipe: Recipe) -> tuple[Path, dict[str, dict[str, Any]]]:
    """Wait for a follow run's first file, and return its path and the recipe defaults for it.

    The defaults, by section, select the file's format, one epoch and no held-out rows, because a
    follow run learns every file whole and once.
    """
    watcher = watch(recipe.data, recipe.follow)
    path = file_path(watcher.folder.location, wait_for_first_file(watcher))
    source = infer_source(path)
    data = {
        "source": source if source in TABULAR_FORMATS else "csv",
        "test": 0.0,
        "validation": 0.0,
    }
    return path, {"data": data, "train": {"epochs": 1}}


def infer_follow_recipe(
    recipe: Recipe, given: Collection[str], base: Pretrained | None, *, own_model: bool
) -> dict[str, Any]:
    """Infer a follow run's recipe from its first file, which is `data.path`; see `infer_recipe`."""
    data: dict[str, Any] = {}
    is_open = recipe.data.sparse or (not own_model and may_be_sparse(recipe, given))
    has_defaults = base is None and not recipe.data.pipeline and (is_open or not own_model)
    if has_defaults and (steps := _default_steps(recipe.data, with_ids=is_open)):
        data["pipeline"] = steps
        config = DataConfig.model_validate(recipe.data.model_dump(exclude_unset=True) | data)
        recipe = recipe.model_copy(update={"data": config})
    document = infer_recipe(recipe, given, base, own_model=own_model)
    document.pop("early_stopping", None)
    return document | {"data": document["data"] | data, "train": _endless(document["train"])}


def _default_steps(config: DataConfig, *, with_ids: bool) -> list[dict[str, Any]]:
    """Return steps for the columns of the first file in which later files will bring new values.

    The time of an event gives only its calendar parts. Its elapsed time would be outside the fitted
    range in every later row, where the model would extrapolate the first file's trend.
    """
    with suppress_echo(), local_sources(config) as local:
        assert local.path is not None
        source = open_split(local, local.path, ReadOptions(local))
        features = choose_features(source, find_labels(source, local.label), local)
        with source.parse(features, head=True) as head:
            sample = head.sample(SAMPLE_ROWS)
    ids = [name for name in features if with_ids and _holds_ids(name, sample[name])]
    steps: list[dict[str, Any]] = [{"type": "ids", "columns": ids}] if ids else []
    for name in features:
        days = _days_spanned(name, sample[name])
        if name not in ids and 0 < days < MAX_EVENT_DAYS:
            steps.append({"type": "date_parts", "columns": [name], "parts": calendar_parts(days)})
    return steps


def _days_spanned(name: str, column: pa.ChunkedArray) -> float:
    """Return the days that a column of dates or Unix times spans, or 0 for any other column."""
    source = infer_column(name, column).input
    if source.is_plain_number and TIME_NAME.search(name):
        source = infer_unix_time(name, column) or source
    if source.kind != "date":
        return 0.0
    return span_in_days(np.asarray(source.read(column, ValueCounts(strict=False)), np.float64))


def _holds_ids(name: str, column: pa.ChunkedArray) -> bool:
    """Return True if later files are likely to bring new categories in a column.

    An ordinary run gives a column of 50 users a vocabulary, and leaves it out if they rarely repeat.
    A follow run could then never learn a new user. A column in which no value repeats is still left
    out unless its name tells otherwise, because an event's id would add a row for every event.
    """
    kind = infer_column(name, column).input.kind
    if kind not in ("category", "number") or pa.types.is_nested(column.type):
        return False
    distinct = pc.count_distinct(column).as_py()
    repeats = distinct < len(column) - column.null_count
    if ID_NAME.search(name):
        return bool(repeats or _RECURRING.search(name))
    return bool(kind == "category" and repeats and distinct > FEW_VALUES)


def _endless(train: dict[str, Any]) -> dict[str, Any]:
    """Return an inferred `train` section without the settings that suit only data of a known size.

    The learning rate is constant, and there is no L1 penalty, whose default shrinks with the rows.
    """
    rate = train["learning_rate"]
    start = rate["start"] if isinstance(rate, dict) else rate
    batch_size = max(train["batch_size"], MIN_BATCH_SIZE)
    return train | {
        "learning_rate": min(start, UNKNOWN_MODEL_RATE),
        "l1": 0.0,
        "batch_size": batch_size,
    }


def check_first_fit(recipe: Recipe, dataset: Dataset) -> list[str]:
    """Return warnings about what the first fit freezes for all later files, such as vocabularies."""
    assert dataset.schema.tabular is not None
    pipeline, warnings = load_pipeline(dataset.schema.tabular), []
    operations = [operation for stage in pipeline.stages for operation in stage.operations]
    encoded = {one.column for one in operations if one.type in ("one_hot", "tfidf", "sparse")}
    if fixed := [
        one.name for one in pipeline.inputs if one.name in encoded and one.kind != "number"
    ]:
        warnings.append(
            f"the vocabularies of {list_names(fixed)} stay as they are now, so new "
            "values are not learned: a sparse model (data.sparse = true) learns them"
        )
    if dataset.features and dataset.examples < FEW_ROWS and not dataset.schema.inherited:
        warnings.append(
            f"the preprocessing of all files is fitted to the first one's "
            f"{pluralize(dataset.examples, 'row')}: a larger first file or model.weights is safer"
        )
    if not isinstance(recipe.train.learning_rate, float | int):
        warnings.append(
            "train.learning_rate: its schedule does not restart with each file, so a decay slows all "
            "later learning: --learning-rate sets a constant rate"
        )
    return warnings
