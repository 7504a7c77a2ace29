"""Recipes that earlier versions stored, in models and checkpoints, by today's names."""

from __future__ import annotations

from collections.abc import Mapping

from nodes.recipe.config import TrainConfig


def by_todays_names(recipe: Mapping[str, object]) -> dict[str, object]:
    """Return a stored recipe with each key under the name that it has now.

    A regression that was stored without ``data.standardize_target`` learned its target as it was.
    """
    found, train, data = dict(recipe), recipe.get("train"), recipe.get("data")
    if isinstance(train, Mapping):
        found["train"] = {TrainConfig.RENAMED.get(key, key): value for key, value in train.items()}
    if isinstance(data, Mapping) and data.get("task") == "regression":
        found["data"] = {"standardize_target": False, **data}
    return found
