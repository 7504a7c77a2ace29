"""Resuming from a checkpoint: what is read, what must be the same, and what may differ."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from nodes.data.config import PATH_KEYS
from nodes.driver.task import RecipeTask
from nodes.models.file import read_model
from nodes.recipe.config import Recipe
from nodes.recipe.loading import (
    ENV_ALIASES,
    check_auth_file_source,
    check_momentum_is_used,
    with_absolute_paths,
)
from paramserver.base.wording import echo
from paramserver.checkpoint.files import (
    MANIFEST,
    MODEL_FILE,
    Checkpoint,
    load_latest,
)
from paramserver.config.loading import load
from paramserver.config.sections import ClusterConfig
from paramserver.errors import BadCheckpoint, ConfigurationError, UserError
from paramserver.training.driver.directory import is_locked
from paramserver.training.driver.plan import Plan, Resume

TOPOLOGY = ("peers", "shards", "workers")
DERIVED_FIELDS = (
    *("seed", "table", "staleness", "local_steps", "local_optimizer", "pull_every"),
    *("examples", "test_examples", "validation_examples"),
)
"""The parts of a run's specification that its recipe and its data decide."""
PLACE = re.compile(rf"(cluster|device|status)\.|data\.({'|'.join(PATH_KEYS)})$")
MAY_CHANGE = re.compile(
    r"(checkpoint|early_stopping)\.|staleness$"
    r"|pretrain\.(learning_rate|momentum)$"
    r"|train\.(epochs|batch_size|learning_rate|warmup|momentum|beta1|beta2|decay|epsilon|weight_decay"
    r"|l1|reset_every|pull_every|clip_value|clip_norm|max_restarts)(\.|$)"
)
"""The keys that may change when a run is resumed; its checkpoint would not fit other changes."""


def latest(folder: Path) -> Checkpoint:
    """Read the newest good checkpoint of a run's folder, or the one that ``folder`` is.

    Raises:
        BadCheckpoint: there is none, or all are damaged.
        UserError: there is none yet, as the run is still under way.
    """
    try:
        return load_latest(folder, echo)
    except BadCheckpoint:
        if is_locked(folder):
            raise UserError(
                f"{folder}: the run is still under way, and has no checkpoint yet: let it end, or stop "
                "it first"
            ) from None
        raise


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
    if spec.table.size != task.model.size:
        raise BadCheckpoint(
            f"{where}: it has {spec.table.size:,} parameters, the recipe's model {task.model.size:,}"
        )
    saved = Recipe.model_validate(_recipe(checkpoint))
    expected = RecipeTask(saved, task.dataset).spec(spec.name, 1, spec.table.microbatches)
    if spec.data_fingerprint != expected.data_fingerprint:
        raise BadCheckpoint(
            f"{where}: the run was trained on different data (fingerprint {spec.data_fingerprint}, "
            f"here {expected.data_fingerprint}): resume it with the same data"
        )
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
    # Otherwise keep the checkpoint's, which `paramserver config set` may have changed.
    if task.recipe.train.batch_size != saved.train.batch_size:
        resume = replace(resume, batch_size=task.recipe.train.batch_size)
    # Data passed as arrays lacks the column and class names that the saved model has.
    dataset = replace(task.dataset, schema=read_model(checkpoint.directory / MODEL_FILE).schema)
    task = RecipeTask(task.recipe, dataset)
    return replace(plan, task=task, resume=replace(resume, overrides=overrides))


def recipe_of(checkpoint: Checkpoint, sets: Sequence[str], flags: Mapping[str, object]) -> Recipe:
    """Return the recipe of a checkpoint's run, overridden by command line and environment.

    Seed, data, model, mode, optimizer and microbatches stay the run's. If the command line asks for local
    peers, the run leaves its ZooKeeper.

    Raises:
        BadCheckpoint: its recipe is damaged.
        ConfigurationError: one line for each key that may not.
    """
    stored = _recipe(checkpoint)
    cluster = _given(stored["cluster"])
    if any(flags.get(f"cluster.{key}") is not None for key in TOPOLOGY):
        cluster = {key: cluster[key] for key in cluster if key not in (*TOPOLOGY, "zookeeper")}
    name = str(checkpoint.directory / MANIFEST)
    loaded = load(
        Recipe,
        document={**stored, "cluster": cluster},
        name=name,
        aliases=ENV_ALIASES,
        sets=sets,
        flags=flags,
    )
    check_auth_file_source(loaded, name)
    check_momentum_is_used(loaded, name)
    recipe = loaded.config
    faults = [
        f"{key}: cannot change in a run that goes on (it is {before!r}): start a new run for that"
        for key, before, _ in _changes(stored, recipe)
        if not MAY_CHANGE.match(key)
    ]
    if (
        recipe.pretrain.method is not None
        and recipe.train.batch_size != stored["train"]["batch_size"]
    ):
        faults.append(
            "train.batch_size: cannot change in a run with pretraining, whose schedule counts updates"
        )
    if recipe.train.solver is not None and recipe.train.batch_size != stored["train"]["batch_size"]:
        faults.append(
            "train.batch_size: cannot change in a run with train.solver, which compares its passes"
        )
    if faults:
        raise ConfigurationError("\n".join(faults))
    return with_absolute_paths(recipe)


def changes(checkpoint: Checkpoint, recipe: Recipe) -> str:
    """Return how a recipe differs from that of a checkpoint's run, but for places; "" if in nothing."""
    found = _changes(_recipe(checkpoint), recipe)
    return ", ".join(f"{key} = {now!r} (was {before!r})" for key, before, now in found)


def _changes(stored: Mapping[str, object], recipe: Recipe) -> list[tuple[str, Any, Any]]:
    """Return (key, before, now) of each key that differs and is no place."""
    before, now = flat(stored), flat(recipe.dump())
    return [
        (key, before.get(key), now.get(key))
        for key in sorted(before.keys() | now.keys())
        if before.get(key) != now.get(key) and not PLACE.match(key)
    ]


def _recipe(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return the recipe of a checkpoint's run, validated and with every key."""
    try:
        return Recipe.model_validate(checkpoint.spec.recipe).dump()
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        place = ".".join(str(part) for part in ("recipe", *first["loc"]))
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: {MANIFEST} is damaged: {place}: {first['msg']}"
        ) from None


def _given(cluster: Mapping[str, object]) -> dict[str, object]:
    """Return the keys of a stored cluster that no default gives, so that defaults follow the others."""
    whole, kept = ClusterConfig.model_validate(cluster), dict(cluster)
    for key in cluster:
        less = {name: value for name, value in kept.items() if name != key}
        with contextlib.suppress(ValidationError):
            if ClusterConfig.model_validate(less) == whole:
                kept = less
    return kept


def flat(values: Mapping[str, object], prefix: str = "") -> dict[str, object]:
    """Return nested values by dotted key."""
    found: dict[str, object] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            found.update(flat(value, f"{prefix}{key}."))
        else:
            found[prefix + key] = value
    return found
