"""Lengthens an inferred recipe for asynchronous workers, which learn less from an epoch than one."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

from nodes.builtin.data import Dataset
from nodes.builtin.recipe.config import Recipe
from paramserver.config import MAX_EPOCHS
from paramserver.scheduler import epochs_factor


def tuned_for_workers(
    document: dict[str, Any], dataset: Dataset, recipe: Recipe, given: Collection[str]
) -> dict[str, Any]:
    """Return an inferred recipe whose epochs, schedule and patience suit the run's workers.

    Args:
        document: The inferred recipe, which suits one worker.
        dataset: Its data.
        recipe: The recipe, with only the user's settings and the defaults.
        given: The dotted keys that the user set. If the epochs are among them, nothing changes.
    """
    pushes_deltas = recipe.has_async_deltas and dataset.schema.ids is None
    if not pushes_deltas or "train.epochs" in given:
        return document
    workers = recipe.train.tuned_for_workers
    if "train.tuned_for_workers" not in given:
        workers = _starting_workers(recipe)
    train = dict(document["train"])
    minibatches = math.ceil(dataset.examples / train["batch_size"])
    needed = epochs_factor(workers, minibatches, validates=len(dataset.validation) > 0)
    epochs = min(math.floor(train["epochs"] * needed), MAX_EPOCHS)
    factor = epochs / train["epochs"]
    train |= {"epochs": epochs, "tuned_for_workers": workers}
    if isinstance(schedule := train["learning_rate"], dict):
        train["learning_rate"] = schedule | {"steps": round(schedule["steps"] * factor)}
    tuned = document | {"train": train}
    if stopping := document.get("early_stopping"):
        tuned["early_stopping"] = stopping | {"patience": round(stopping["patience"] * factor)}
    return tuned


def _starting_workers(recipe: Recipe) -> int:
    """Return the number of workers that the settings start, or wait for on a standing cluster."""
    cluster = recipe.cluster
    launched = cluster.worker_count if cluster.has_counts else 1
    hosts = len(recipe.launch.ssh.hosts) if recipe.launch.on == "ssh" else 1
    return max(launched, hosts, cluster.min_workers)
