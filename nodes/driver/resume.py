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

from nodes.data.config import PLACES
from nodes.driver.folder import is_at_work
from nodes.driver.plan import Plan, Resume
from nodes.errors import ModelError
from nodes.models import Model
from nodes.models.file import SavedModel, read_model
from nodes.recipe.config import Recipe
from nodes.recipe.loading import (
    ENV_ALIASES,
    check_auth_file_source,
    check_momentum_is_used,
    with_absolute_paths,
)
from paramserver.base.arrays import aligned
from paramserver.base.wording import echo
from paramserver.checkpoint.files import (
    CHECKPOINTS_DIR,
    MANIFEST,
    MODEL_FILE,
    Checkpoint,
    load_latest,
    next_attempt,
)
from paramserver.client.capture import TableState
from paramserver.config.loading import load
from paramserver.config.sections import ClusterConfig
from paramserver.errors import BadCheckpoint, ConfigurationError, UserError

TOPOLOGY = ("peers", "shards", "workers")
DECIDED = (
    *("seed", "table", "staleness", "local_steps", "local_optimizer", "pull_every"),
    *("examples", "test_examples", "validation_examples"),
)
"""The parts of a run's specification that its recipe and its data decide."""
PLACE = re.compile(rf"(cluster|device|status)\.|data\.({'|'.join(PLACES)})$")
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
        if is_at_work(folder):
            raise UserError(
                f"{folder}: the run is still under way, and has no checkpoint yet: let it end, or stop "
                "it first"
            ) from None
        raise


def read(checkpoint: Checkpoint, plan: Plan, output: Path) -> Resume:
    """Read a checkpoint's weights and optimizer state for the model and the data of ``plan``.

    The run goes on in the folder ``output``, as an attempt above all whose checkpoints lie there.

    Raises:
        BadCheckpoint: it is of another model or other data.
    """
    spec = checkpoint.spec
    if spec.table.size != plan.model.size:
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: it has {spec.table.size:,} parameters, the recipe's "
            f"model {plan.model.size:,}"
        )
    before = Recipe.model_validate(_recipe(checkpoint))
    stored = replace(plan, recipe=before)
    fresh = stored.spec(
        workers=1, microbatches=spec.table.microbatches, min_workers=1, min_shards=1
    )
    if spec.data_fingerprint != fresh.data_fingerprint:
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: the run trained on other data (fingerprint "
            f"{spec.data_fingerprint}, here {fresh.data_fingerprint}): give it the same data"
        )
    for key in DECIDED:
        if getattr(fresh, key) != getattr(spec, key):
            raise BadCheckpoint(
                f"checkpoint {checkpoint.directory}: {MANIFEST} is damaged: its {key} is not that of its "
                "recipe and data"
            )
    saved = _saved(checkpoint.directory / MODEL_FILE, plan.model)
    weights = aligned(plan.model.size)
    weights[:] = saved.weights
    state = TableState(weights, checkpoint.states(), checkpoint.versions)
    batch = plan.recipe.train.batch_size
    if batch == before.train.batch_size:
        batch = int(checkpoint.run["batch_size"])  # it may have been changed while the run trained
    attempt = next_attempt(output / CHECKPOINTS_DIR, checkpoint)
    changed = tuple(
        f"{key}={now if isinstance(now, str) else json.dumps(now)}"
        for key, _, now in _changes(before.dump(), plan.recipe)
        if now is not None
    )
    return Resume(checkpoint, state, saved.schema, attempt, batch, changed)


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


def _saved(path: Path, model: Model) -> SavedModel:
    """Read the model's file of a checkpoint.

    Raises:
        BadCheckpoint: it does not hold the recipe's model.
    """
    try:
        saved = read_model(path)
    except ModelError as error:
        raise BadCheckpoint(str(error)) from error
    if saved.model.layout != model.layout:
        raise BadCheckpoint(f"{path}: its layers are not those of the recipe's model")
    return saved
