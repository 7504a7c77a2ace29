"""Resuming a recipe from a checkpoint: which settings must match, and which may change."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from nodes.builtin.data.blocks.manifest import Manifest
from nodes.builtin.data.config import PATH_KEYS, SOURCE_KEYS
from nodes.builtin.data.schema import Schema
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import read_model, read_tabular_schema
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import (
    ENV_ALIASES,
    check_momentum_is_used,
    check_protected_keys,
    with_absolute_paths,
)
from nodes.run.locations import SAVED_DATA_FILES
from nodes.run.resume import TOPOLOGY, _non_default_keys, flatten
from paramserver.checkpoint.runs.files import (
    MANIFEST,
    MODEL_FILE,
    MODEL_INFO_FILE,
    Checkpoint,
)
from paramserver.checkpoint.storage.urls import ObjectUrl, parse_location
from paramserver.config.loading import load
from paramserver.errors import BadCheckpoint, ConfigurationError
from paramserver.training.driver.directory import owning_directory
from paramserver.training.driver.plan import Plan, Resume

DERIVED_FIELDS = (
    *("seed", "table", "staleness", "local_steps", "local_optimizer", "pull_every"),
    *("diloco", "examples", "test_examples", "validation_examples"),
)
"""Fields of `RunSpec` that follow from the recipe and the data, and are checked against them."""
LOCATION_KEYS = re.compile(
    rf"(cluster|launch|device|status|tracking)\.|data\.({'|'.join(PATH_KEYS)})$"
)
MUTABLE_KEYS = re.compile(
    r"(checkpoint|diloco|early_stopping)\.|staleness$"
    r"|pretrain\.(learning_rate|momentum)$"
    r"|train\.(epochs|batch_size|learning_rate|warmup|momentum|beta1|beta2|decay|epsilon|weight_decay"
    r"|l1|reset_every|pull_every|clip_value|clip_norm|max_restarts)(\.|$)"
)
"""The recipe keys that may change when a run is resumed."""


def resume_plan(checkpoint: Checkpoint, plan: Plan[RecipeTask], output: Path) -> Plan[RecipeTask]:
    """Return a plan that resumes from a checkpoint, after checking that it matches the recipe.

    Args:
        checkpoint: The checkpoint to resume from.
        plan: The plan for the recipe that `recipe_of` returned.
        output: The directory in which the run continues.

    Raises:
        BadCheckpoint: The checkpoint is corrupt, or belongs to a different model or dataset.
    """
    spec, task, where = checkpoint.spec, plan.task, f"checkpoint {checkpoint.directory}"
    if spec.data_fingerprint != (fingerprint := task.dataset.fingerprint()):
        raise BadCheckpoint(
            f"{where}: {task.recipe.data.path or task.dataset.name} has changed, or this version "
            f"prepares it differently (fingerprint {fingerprint:.12}, was "
            f"{spec.data_fingerprint:.12}): resume with the same data, or start a new run"
        )
    if spec.table.size != task.model.size:
        raise BadCheckpoint(
            f"{where}: it has {spec.table.size:,} parameters, the recipe's model {task.model.size:,}"
        )
    saved = Recipe.model_validate(_recipe(checkpoint))
    expected = RecipeTask(saved, task.dataset).spec(spec.name, 1, spec.table.microbatches)
    # A resumed run keeps its slices, whatever its recipe asks of a new run.
    table = expected.table.model_copy(update={"min_slice_bytes": spec.table.min_slice_bytes})
    expected = expected.model_copy(update={"table": table})
    for key in DERIVED_FIELDS:
        if getattr(expected, key) != getattr(spec, key):
            raise BadCheckpoint(
                f"{where}: {MANIFEST} is corrupt: its {key} does not match its recipe and data"
            )
    resume = Resume.load(checkpoint, task, output)
    overrides = tuple(
        f"{key}={new if isinstance(new, str) else json.dumps(new)}"
        for key, _, new in _changes(saved.dump(), task.recipe)
        if new is not None
    )
    # Otherwise keep the checkpoint's, which `paramserver set` may have changed.
    if task.recipe.train.batch_size != saved.train.batch_size:
        resume = replace(resume, batch_size=task.recipe.train.batch_size)
    # Data passed as arrays lacks the column and class names that the saved model has.
    dataset = replace(task.dataset, schema=_schema(checkpoint))
    task = RecipeTask(task.recipe, dataset)
    resume = replace(resume, overrides=overrides)
    return replace(plan, task=task, resume=resume, model_info=task.model_info)


def _schema(checkpoint: Checkpoint) -> Schema:
    if checkpoint.stored is None:
        return read_model(checkpoint.directory / MODEL_FILE).schema
    return Manifest.from_bytes((checkpoint.directory / MODEL_INFO_FILE).read_bytes()).data_schema


def tabular_schema(checkpoint: Checkpoint) -> Schema | None:
    """Return the schema of a checkpoint's model if that is trained on a table, otherwise None."""
    if checkpoint.stored is None:
        return read_tabular_schema(checkpoint.directory / MODEL_FILE)
    schema = _schema(checkpoint)
    return schema if schema.tabular is not None else None


def recipe_of(checkpoint: Checkpoint, sets: Sequence[str], flags: Mapping[str, object]) -> Recipe:
    """Return a checkpoint's recipe with the overrides from the command line and the environment.

    Seed, data, model, mode, optimizer and microbatches cannot change. Requesting local peers drops
    the
    recipe's ZooKeeper settings.

    Args:
        checkpoint: The checkpoint to resume from.
        sets: The ``key=value`` arguments of ``--set``.
        flags: Values of dedicated options, by recipe key.

    Raises:
        BadCheckpoint: Its recipe is corrupt.
        ConfigurationError: An immutable key was overridden; one line per key.
    """
    stored = _recipe(checkpoint)
    if (rate := checkpoint.run["learning_rate"]) is not None:  # from `paramserver set`
        stored["train"] |= {"learning_rate": rate, "warmup": 0}
    cluster = _non_default_keys(stored["cluster"])
    if any(flags.get(f"cluster.{key}") is not None for key in TOPOLOGY):
        cluster = {key: cluster[key] for key in cluster if key not in (*TOPOLOGY, "zookeeper")}
    name = str(checkpoint.directory / MANIFEST)
    loaded = load(
        Recipe,
        # A checkpoint may come from someone else, and must not choose what runs where.
        document={
            **stored,
            "data": _with_moved_data(checkpoint, stored["data"]),
            "cluster": cluster,
            "launch": {},
        },
        name=name,
        aliases=ENV_ALIASES,
        sets=sets,
        flags=flags,
    )
    check_protected_keys(loaded, name)
    check_momentum_is_used(loaded, name)
    recipe = loaded.config
    faults = [
        f"{key}: cannot change when resuming (it is {before!r}): start a new run instead"
        for key, before, _ in _changes(stored, recipe)
        if not MUTABLE_KEYS.match(key)
    ]
    if (
        recipe.pretrain.method is not None
        and recipe.train.batch_size != stored["train"]["batch_size"]
    ):
        faults.append(
            "train.batch_size: cannot change in a run with pretraining, whose schedule counts updates"
        )
    if recipe.train.solver is not None and recipe.train.batch_size != stored["train"]["batch_size"]:
        faults.append("train.batch_size: cannot change when resuming a run with train.solver")
    if faults:
        raise ConfigurationError("\n".join(faults))
    return with_absolute_paths(recipe)


def without_operators_rate(checkpoint: Checkpoint) -> Checkpoint:
    """Drop the rate that `recipe_of` has moved into the recipe, or it would override ``--set``."""
    return replace(checkpoint, run={**checkpoint.run, "learning_rate": None})


def _with_moved_data(checkpoint: Checkpoint, data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the data section, with in-memory data found in a run directory that has moved."""
    home, moved = owning_directory(checkpoint), dict(data)
    for key in SOURCE_KEYS:
        path = parse_location(data[key] or "")
        lost = not isinstance(path, ObjectUrl) and not os.path.exists(path)
        if lost and path.name in SAVED_DATA_FILES and home and (home / path.name).is_file():
            moved[key] = str((home / path.name).absolute())
    return moved


def manager_note(checkpoint: Checkpoint) -> list[str]:
    """Return the note for a run that resumes on local peers, if it ran on a cluster manager before."""
    manager = _recipe(checkpoint)["launch"]["on"]
    advice = f"to use {manager} again, add --on {manager} and its options"
    return [f"this run continues on this machine: {advice}"] if manager != "local" else []


def changes(checkpoint: Checkpoint, recipe: Recipe) -> str:
    """Describe how a recipe differs from a checkpoint's, ignoring paths and cluster settings."""
    found = _changes(_recipe(checkpoint), recipe)
    return ", ".join(f"{key} = {now!r} (was {before!r})" for key, before, now in found)


def _changes(stored: Mapping[str, object], recipe: Recipe) -> list[tuple[str, Any, Any]]:
    """Return (key, old, new) for each changed key, ignoring paths and cluster settings."""
    before, now = flatten(stored), flatten(recipe.dump())
    return [
        (key, before.get(key), now.get(key))
        for key in sorted(before.keys() | now.keys())
        if before.get(key) != now.get(key) and not LOCATION_KEYS.match(key)
    ]


def _recipe(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return a checkpoint's validated recipe, with all defaults filled in."""
    if checkpoint.spec.runs_script:
        command = [
            "paramserver",
            "run",
            "--resume",
            str(owning_directory(checkpoint) or checkpoint.directory),
        ]
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory} is a script's: use `{shlex.join(command)} SCRIPT ARGS`"
        )
    if "model" not in checkpoint.spec.recipe:
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory} has no recipe: if a custom Task wrote it, "
            "resume it from that program"
        )
    try:
        return Recipe.model_validate(checkpoint.spec.recipe).dump()
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        place = ".".join(str(part) for part in ("recipe", *first["loc"]))
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: {MANIFEST} is corrupt: {place}: {first['msg']}"
        ) from None
