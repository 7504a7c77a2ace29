"""Resumes a recipe from a checkpoint. `nodes.run.driver.resume` explains which settings may change."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.blocks.manifest import DatasetManifest
from nodes.builtin.data.config import SOURCE_KEYS
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.schema import Schema
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import DATA_KEY, write_model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import (
    ENV_ALIASES,
    refuse_unused_keys,
    with_absolute_paths,
)
from nodes.run import (
    SAVED_DATA_FILES,
    check_fixed_keys,
    load_resume,
    restore_settings,
    stored_settings,
)
from paramserver.base import Floats, content_hash
from paramserver.checkpoint import MODEL_INFO_FILE, Checkpoint, ObjectUrl, parse_location
from paramserver.config import TableRunSpec
from paramserver.errors import BadCheckpoint, ConfigurationError
from paramserver.training import Plan

DERIVED_FIELDS = (
    *("seed", "table", "staleness", "local_steps", "auto_local_steps"),
    *("examples", "test_examples", "validation_examples"),
)
"""Fields of `TableRunSpec` that follow from the recipe and the data, and are checked against them."""


def resume_plan(checkpoint: Checkpoint, plan: Plan[RecipeTask]) -> Plan[RecipeTask]:
    """Return a plan that resumes from a checkpoint, after checking that it matches the recipe.

    Args:
        checkpoint: The checkpoint to resume from.
        plan: The plan for the recipe that `recipe_of` returned.

    Raises:
        BadCheckpoint: The checkpoint is corrupt, or belongs to a different model or dataset.
    """
    spec = checkpoint.spec_as(TableRunSpec)
    task = plan.task
    where = f"checkpoint {checkpoint.directory}"
    check_same_data(checkpoint, task.recipe, task.dataset)
    if spec.table.size != task.model.size:
        raise BadCheckpoint(
            f"{where}: it has {spec.table.size:,} parameters, the recipe's model {task.model.size:,}"
        )
    saved = stored_recipe(checkpoint)
    before = RecipeTask(saved, task.dataset)
    before.untrained_loss = spec.untrained_loss  # computing it would need rows
    expected = before.spec(spec.name, 1, spec.table.microbatches)
    # A resumed run keeps its slices, whatever its recipe asks of a new run.
    slicing = spec.table.model_dump(include={"min_slice_bytes", "slice_multiple"})
    table = expected.table.model_copy(update=slicing)
    expected = expected.model_copy(update={"table": table})
    for key in DERIVED_FIELDS:
        if getattr(expected, key) != getattr(spec, key):
            raise BadCheckpoint(
                f"{where}: its manifest is corrupt: its {key} does not match its recipe and data"
            )
    resume = load_resume(checkpoint, saved, task.recipe)
    # Otherwise keep the checkpoint's, which `paramserver runs set` may have changed.
    if task.recipe.train.batch_size != saved.train.batch_size:
        resume = replace(resume, batch_size=task.recipe.train.batch_size)
    # Data passed as arrays lacks the column and class names that the saved model has.
    dataset = replace(task.dataset, schema=_schema(checkpoint))
    task = RecipeTask(task.recipe, dataset)
    if task.recipe.model.weights is not None:  # see `RecipeTask.start_from`
        task.untrained_loss = spec.untrained_loss
    return replace(plan, task=task, resume=resume, model_info=task.model_info)


def save_recipe_model(checkpoint: Checkpoint, path: Path, weights: Floats) -> None:
    """Write a checkpoint's dense weights as its run would, without the run's data.

    Raises:
        BadCheckpoint: The checkpoint is corrupt, or has no recipe.
    """
    from nodes.builtin.solvers.distributed.state import SolverState  # only solvers need it

    recipe = stored_recipe(checkpoint)
    state = SolverState.read(checkpoint)
    if state is not None:
        weights = state.best_weights(weights)
    info = checkpoint.read(MODEL_INFO_FILE)
    # Building a model needs the dataset's manifest, but none of its blocks.
    dataset = Dataset.open(content_hash(info), lambda _: info)
    model = Pretraining(recipe.model, recipe.pretrain, dataset).model
    if len(weights) != model.size:
        raise BadCheckpoint(f"checkpoint {checkpoint.directory} does not match its recipe's model")
    metadata = {DATA_KEY: checkpoint.spec_as(TableRunSpec).data_fingerprint}
    write_model(path, weights, model, dataset.schema, json.dumps(recipe.dump_for_model()), metadata)


def check_same_data(checkpoint: Checkpoint, recipe: Recipe, dataset: Dataset) -> None:
    """Raise `BadCheckpoint` unless ``dataset``, the data of ``recipe``, is that of the checkpoint."""
    before = checkpoint.spec_as(TableRunSpec).data_fingerprint
    fingerprint = dataset.fingerprint()
    if before == fingerprint:
        return
    stored = DatasetManifest.from_bytes(checkpoint.read(MODEL_INFO_FILE))
    if _comparable(stored) != _comparable(dataset.manifest):
        notice = checkpoint.manifest.notice
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: {recipe.data.path or dataset.name} has changed, or "
            f"this version prepares it differently (fingerprint {fingerprint:.12}, was "
            f"{before:.12}): resume with the same data, or start a new run from its weights with "
            "--set model.weights=FILE" + (f" ({notice})" if notice else "")
        )


def _comparable(manifest: DatasetManifest) -> bytes:
    """Return a dataset's manifest as this release would write it, without the notes for the user.

    How the rows were read does not count either, if they are the same.

    A fingerprint is the hash of a manifest's text. The same rows therefore get another fingerprint from
    a release that has added a key or reworded a note, which must not keep a run from resuming.
    """
    from nodes.builtin.data.pipeline.fitted import FittedPipeline  # slow to import

    schema = manifest.data_schema
    if schema.tabular is not None:
        pipeline = FittedPipeline.from_json(schema.tabular.pipeline)
        text = pipeline.model_copy(update={"notes": ()}).to_json()
        schema = replace(
            schema, tabular=replace(schema.tabular, pipeline=text, reading=1, delimiter="")
        )
    return manifest.model_copy(update={"data_schema": schema}).to_bytes()


def _schema(checkpoint: Checkpoint) -> Schema:
    return DatasetManifest.from_bytes(checkpoint.read(MODEL_INFO_FILE)).data_schema


def load_run_data(checkpoint: Checkpoint, recipe: Recipe) -> Dataset:
    """Load a resumed run's data with the rules and any inherited preprocessing that it had."""
    schema = _schema(checkpoint)
    base = Pretrained(schema) if schema.inherited else None
    return load_dataset(recipe.data, base, reading=schema.reading)


def recipe_of(
    checkpoint: Checkpoint,
    sets: Sequence[str],
    flags: Mapping[str, object],
    peer_file: Path | None = None,
) -> Recipe:
    """Return a checkpoint's recipe with the overrides from the command line and the environment.

    Seed, data, model, mode, optimizer and microbatches cannot change. See
    `nodes.run.driver.resume.restore_settings`.

    Args:
        checkpoint: The checkpoint to resume from.
        sets: The ``key=value`` arguments of ``--set``.
        flags: Values of dedicated options, by recipe key.
        peer_file: The peers' configuration file, from ``--config``.

    Raises:
        BadCheckpoint: Its recipe is corrupt.
        ConfigurationError: An immutable key was overridden; one line per key.
    """
    saved = stored_recipe(checkpoint)
    stored = saved.dump()
    rate = checkpoint.run["learning_rate"]
    if rate is not None:  # from `paramserver runs set`
        stored["train"] |= {"learning_rate": rate, "warmup": 0}
    stored["data"] = _with_moved_data(checkpoint, stored["data"])
    loaded = restore_settings(Recipe, checkpoint, stored, sets, flags, peer_file, ENV_ALIASES)
    refuse_unused_keys(loaded, f"checkpoint {checkpoint.directory}")
    _check_batch_size(loaded.config, stored["train"]["batch_size"])
    return with_absolute_paths(loaded.config)


def match_recipe(checkpoint: Checkpoint, recipe: Recipe) -> Checkpoint:
    """Check that ``recipe`` describes the checkpoint's run, and return the checkpoint to resume from.

    A learning rate from ``paramserver runs set`` outlasts a restart with an unchanged recipe. It is
    dropped if the recipe's own schedule has changed, because the user changed the recipe after setting
    that rate.

    Raises:
        BadCheckpoint: The checkpoint has no recipe, or a corrupt one.
        ConfigurationError: The recipes differ in keys that are fixed; one line per key.
    """
    stored = stored_recipe(checkpoint)
    check_fixed_keys(stored.dump(), recipe, unused=recipe.unused_keys())
    old = stored.train
    new = recipe.train
    _check_batch_size(recipe, old.batch_size)
    same_schedule = (old.learning_rate, old.warmup) == (new.learning_rate, new.warmup)
    return checkpoint if same_schedule else without_operators_rate(checkpoint)


def _check_batch_size(recipe: Recipe, before: int) -> None:
    resized = recipe.train.batch_size != before
    if resized and recipe.pretrain.method is not None:
        raise ConfigurationError(
            "train.batch_size: cannot change in a run with pretraining, whose schedule counts updates"
        )
    if resized and recipe.train.solver is not None:
        raise ConfigurationError(
            "train.batch_size: cannot change when resuming a run with train.solver"
        )


def without_operators_rate(checkpoint: Checkpoint) -> Checkpoint:
    """Return a copy of a checkpoint without the learning rate that was set by ``paramserver runs set``.

    If the checkpoint kept that rate, it would override the recipe's. `recipe_of` moves it into the
    recipe, where ``--set`` can change it.
    """
    return replace(checkpoint, run={**checkpoint.run, "learning_rate": None})


def _with_moved_data(checkpoint: Checkpoint, data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the recipe's `data` section, with paths corrected if the run's directory has moved.

    This concerns only the files in that directory to which in-memory training data was saved.
    """
    home = checkpoint.home
    moved = dict(data)
    for key in SOURCE_KEYS:
        path = parse_location(data[key] or "")
        lost = not isinstance(path, ObjectUrl) and not os.path.exists(path)
        if lost and path.name in SAVED_DATA_FILES and (home / path.name).is_file():
            moved[key] = str((home / path.name).absolute())
    return moved


def stored_recipe(checkpoint: Checkpoint) -> Recipe:
    """Return a checkpoint's own recipe.

    Raises:
        BadCheckpoint: It has none, or a corrupt one.
    """
    spec = checkpoint.spec_as(TableRunSpec)
    if "model" not in spec.recipe:
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory} has no recipe: if a custom Task wrote it, "
            "resume it from that program"
        )
    return stored_settings(Recipe, checkpoint, spec.recipe)
