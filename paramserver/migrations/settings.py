"""Converts the stored settings of a run: a recipe, or those of ``paramserver run``.

Settings have all their keys, except in a search, which stores only those that the user has set.
"""

from __future__ import annotations

from typing import Any

Document = dict[str, Any]

DELTA_MODES = ("average", "diloco", "downpour")
"""The removed modes, whose runs go on with deltas."""
_REMOVED_KEYS = {
    "train": ("pull_every", "tuned_for_workers"),
    "checkpoint": ("keep_days", "keep_versions"),
}


def migrate_settings(settings: Document) -> None:
    """Convert a recipe or a script's settings."""
    for section in ("diloco", "follow"):
        settings.pop(section, None)
    for section, keys in _REMOVED_KEYS.items():
        for key in keys:
            settings.get(section, {}).pop(key, None)
    if "model" in settings:
        _replace_mode(settings)
    elif settings.pop("mode", None) == "diloco" and settings["train"]["compression"] == "bf16":
        settings["train"]["compression"] = None  # local steps have no such codec


def _replace_mode(recipe: Document) -> None:
    """Let the workers of a removed mode push deltas."""
    mode = recipe.get("mode")
    if mode not in DELTA_MODES:
        return
    recipe["mode"] = "delta"
    if mode == "diloco":  # its long rounds have relied on the outer momentum
        recipe.setdefault("train", {})["local_steps"] = "auto"
    elif mode == "downpour":
        count_minibatches(recipe.get("train", {}))


def count_minibatches(train: Document) -> None:
    """Convert the schedules in a recipe's ``train`` section from pushes to minibatches."""
    steps = train.get("local_steps", 1)
    if "warmup" in train:
        train["warmup"] *= steps
    for key in ("learning_rate", "momentum"):
        match train.get(key):
            case list(pairs):
                train[key] = [[first * steps, value] for first, value in pairs]
            case dict(decay):
                length = "steps" if decay["kind"] == "cosine" else "every"
                decay[length] = decay.get(length, 1) * steps
