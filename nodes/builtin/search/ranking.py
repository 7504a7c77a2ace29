"""The metric that ranks a search's trials, and warnings about keys that hardly affect it."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path

from nodes.builtin.data import Dataset
from nodes.builtin.inference.evaluation import evaluate_validation
from nodes.builtin.inference.trained import load
from nodes.builtin.models.layer_config import SPARSE_TYPES
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.search.records import Trial
from nodes.run import flatten
from paramserver.base import join_first
from paramserver.errors import UserError

EPOCH_METRICS = ("loss", "accuracy")
"""The metrics that every validation reports. Any other is computed once, from a trial's model."""
NEGLIGIBLE = 1e-3
"""The relative difference below which two scores count as equal."""
ROW_OPTIMIZER_KEYS = {
    "optimizer": "name",
    **{key: key for key in ("learning_rate", "warmup", "beta1", "beta2", "epsilon")},
    **{key: key for key in ("weight_decay", "l1")},
}
"""The keys of `train` that do not reach sparse rows, with their equivalents in a layer's optimizer."""


def scalar_metrics(metrics: Mapping[str, object]) -> dict[str, float]:
    """Return the defined scores in a result of `compute_metrics`, by names such as "macro_f1"."""
    return {
        name.replace(".", "_"): value
        for name, value in flatten(metrics).items()
        if isinstance(value, float) and not name.startswith("baseline.")
    }


def is_maximized(metric: str) -> bool:
    """Return True if higher values of one of the `scalar_metrics` are better."""
    return metric not in ("mse", "mae") and not metric.endswith("loss")


def check_metric(metric: str, dataset: Dataset) -> None:
    """Raise `UserError` unless ``metric`` is defined on the dataset's validation rows."""
    if metric == "loss" or (metric == "accuracy" and dataset.task == "classification"):
        return
    if metric not in (defined := scalar_metrics(evaluate_validation(dataset, None))):
        raise UserError(
            f"--metric {metric}: not defined for the validation rows of this {dataset.task} task: "
            f"use one of {', '.join(defined)}"
        )


def score_model(run: Path, dataset: Dataset, metric: str) -> float | None:
    """Return a validation metric of the model in the directory ``run``, or None if it is undefined."""
    return scalar_metrics(evaluate_validation(dataset, load(run))).get(metric)


def find_dense_only_keys(recipe: Recipe, keys: Iterable[str]) -> list[str]:
    """Return a warning for each searched key of `train` that does not reach a model's sparse rows."""
    layers = recipe.model.layers
    sparse = [index for index, layer in enumerate(layers) if layer.type in SPARSE_TYPES]
    reach = "the bias" if len(sparse) == len(layers) else "the dense weights"
    lines, keys = [], list(keys)
    for key in keys:
        section, _, rest = key.partition(".")
        if section == "train" and (name := ROW_OPTIMIZER_KEYS.get(rest.partition(".")[0])):
            others = [f"model.layers.{index}.optimizer.{name}" for index in sparse]
            if others and set(others).isdisjoint(keys):
                how = ' (with the optimizer "ftrl")' if name == "l1" else ""
                lines.append(
                    f"--over {key}: applies only to {reach} of this model; for the weights of its "
                    f"ids, vary {join_first(others)}{how}"
                )
    return lines


def find_idle_keys(trials: Iterable[Trial], keys: Iterable[str]) -> list[str]:
    """Return a warning for each key whose values all gave the same validation loss and score.

    Only trials that are equal in all other keys are compared, so a search that varies several keys at
    random usually allows no conclusion.
    """
    done, lines = [trial for trial in trials if trial.status == "done"], []
    for key in keys:
        groups: dict[str, list[Trial]] = {}
        for trial in done:
            others = json.dumps(trial.params | {key: None}, sort_keys=True)
            groups.setdefault(others, []).append(trial)
        pairs = [(first, other) for first, *rest in groups.values() for other in rest]
        if pairs and all(_are_tied(*pair) for pair in pairs):
            lines.append(
                f"--over {key}: changes the validation loss and score by less than {NEGLIGIBLE:.1%}, "
                "so its best value means little"
            )
    return lines


def _are_tied(one: Trial, other: Trial) -> bool:
    pairs = (one.score, other.score), (one.loss, other.loss)
    return all(math.isclose(a or 0.0, b or 0.0, rel_tol=NEGLIGIBLE) for a, b in pairs)
