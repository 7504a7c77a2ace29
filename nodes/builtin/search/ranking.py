"""The metric that ranks a search's trials, and warnings about keys that hardly affect it."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path

from nodes.builtin.data import Dataset
from nodes.builtin.inference.evaluation import evaluate_validation
from nodes.builtin.inference.trained import load
from nodes.builtin.search.records import Trial
from nodes.run import flatten
from paramserver.errors import UserError

EPOCH_METRICS = ("loss", "accuracy")
"""The metrics that every validation reports. Any other is computed once, from a trial's model."""
NEGLIGIBLE = 1e-3
"""The relative difference below which two scores count as equal."""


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
    defined = scalar_metrics(evaluate_validation(dataset, None))
    if metric not in defined:
        raise UserError(
            f"--metric {metric}: not defined for the validation rows of this {dataset.task} task: "
            f"use one of {', '.join(defined)}"
        )


def score_model(run: Path, dataset: Dataset, metric: str) -> float | None:
    """Return a validation metric of the model in the directory ``run``, or None if it is undefined."""
    return scalar_metrics(evaluate_validation(dataset, load(run))).get(metric)


def find_idle_keys(trials: Iterable[Trial], keys: Iterable[str]) -> list[str]:
    """Return a warning for each key whose values all gave the same validation loss and score.

    Only trials that are equal in all other keys are compared, so a search that varies several keys at
    random usually allows no conclusion.
    """
    done = [trial for trial in trials if trial.status == "done"]
    lines = []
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
