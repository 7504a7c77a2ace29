"""Adapts the defaults of a recipe to a run that never ends, and that has seen only its first file."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

from nodes.builtin.data import DataConfig, Dataset
from nodes.builtin.data.following.partitions import folder_columns
from nodes.builtin.data.following.reading import (
    echo_plain_paths,
    file_path,
    wait_for_first_file,
    watch,
)
from nodes.builtin.data.paths import find_files, pattern_root
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.remote.mirror import local_sources
from nodes.builtin.data.tabular.fine_tuning import inherit_columns
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.data.tabular.opening import open_split
from nodes.builtin.data.tabular.selection import choose_features, find_labels, list_names
from nodes.builtin.data.tabular.training import SAMPLE_ROWS
from nodes.builtin.recipe.auto import infer_recipe, may_be_sparse
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.dense_defaults import UNKNOWN_MODEL_RATE
from nodes.builtin.recipe.follow_steps import FEW_ROWS, Steps, binary_classes, default_steps
from paramserver.base import pluralize, suppress_echo

MIN_BATCH_SIZE = 32
"""A tiny first file must not leave all later files with minibatches of a few rows."""


def first_file_keys(recipe: Recipe) -> tuple[Path, dict[str, dict[str, Any]]]:
    """Wait for a follow run's first file, and return its path and the recipe defaults for it.

    The defaults, by section, select the file's format, one epoch and no held-out rows, because a
    follow run learns every file whole and once. Bad rows are skipped, up to `follow.max_bad_fraction`.
    """
    watcher = watch(recipe.data, recipe.follow)
    name, source = wait_for_first_file(watcher)
    path = file_path(watcher.folder.location, name)
    data = {
        "source": source,
        "on_error": "skip",
        "test": 0.0,
        "validation": 0.0,
    }
    return path, {"data": data, "train": {"epochs": 1}}


def infer_follow_recipe(
    recipe: Recipe, given: Collection[str], base: Pretrained | None, *, own_model: bool
) -> dict[str, Any]:
    """Infer a follow run's recipe from its first file, which is `data.path`; see `infer_recipe`."""
    data: dict[str, Any] = {}
    if base is None:
        data = column_keys(recipe, chooses_model=not own_model and may_be_sparse(recipe, given))
        config = DataConfig.model_validate(recipe.data.model_dump(exclude_unset=True) | data)
        recipe = recipe.model_copy(update={"data": config})
    with echo_plain_paths():
        document = infer_recipe(recipe, given, base, own_model=own_model)
    document.pop("early_stopping", None)
    return document | {"data": document["data"] | data, "train": _endless(document["train"])}


def column_keys(recipe: Recipe, *, chooses_model: bool) -> dict[str, Any]:
    """Return a follow run's defaults for `data.pipeline` and `data.class_names`.

    A key is included only if the usual default, fitted to the first file, would not suit later files.

    Args:
        recipe: The settings so far, with the first file as `data.path`.
        chooses_model: True if the data decides whether the model is sparse.
    """
    config = recipe.data
    model = recipe.model
    with_ids = config.sparse or chooses_model
    has_fixed_width = model.weights or model.input_shape or model.inputs
    with_steps = not config.pipeline and (with_ids or not has_fixed_width)
    with suppress_echo(), local_sources(config) as local:
        assert local.path is not None
        file = _name_with_folders(local.path)
        source = open_split(local, local.path, ReadOptions(local))
        labels = find_labels(source, local.label)
        features = choose_features(source, labels, local) if with_steps else []
        with source.parse([*features, *labels]) as rows:
            sample = rows.sample(SAMPLE_ROWS)
    keys: dict[str, Any] = {}
    keys["pipeline"] = default_steps(
        file, sample.select(features), config, rows.categorical, with_ids=with_ids
    )
    has_classes = config.task == "classification" and len(labels) == 1
    if has_classes and not (config.classes or config.class_names):
        keys["class_names"] = binary_classes(sample[labels[0]])
    return {key: value for key, value in keys.items() if value}


def warm_start_steps(first_file: Path, config: DataConfig, base: Pretrained) -> Steps:
    """Return the steps that keep folders such as dt=2026-03-01 from adding columns to ``base``.

    `data.drop` would not do, because changing it brings back the columns that ``base`` left out.
    """
    known = base.schema.tabular
    if known is None or config.columns is not None:
        return []
    config = config.model_copy(update={"path": first_file})
    with suppress_echo(), local_sources(config) as local:
        assert local.path is not None
        _, ordering = folder_columns(_name_with_folders(local.path))
        source = open_split(local, local.path, ReadOptions(local))
        inherited = inherit_columns(source, local, base)
        features = choose_features(source, find_labels(source, inherited.label), inherited)
    new = ordering.intersection(features).difference(known.names)
    return [{"type": "drop", "columns": [name]} for name in sorted(new)]


def _name_with_folders(path: Path) -> str:
    """Return the name of the file that a `file_path` selects, with its partition folders."""
    return str(next(find_files(path)).relative_to(pattern_root(path)))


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
    """Return warnings about settings that the first file fixes for good, such as vocabularies."""
    assert dataset.schema.tabular is not None
    pipeline = load_pipeline(dataset.schema.tabular)
    warnings = []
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
