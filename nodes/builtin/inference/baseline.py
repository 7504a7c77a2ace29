"""Warnings about a model that is no more useful than a constant prediction."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from nodes.builtin.data.schema import RARE_CLASS_ADVICE, Schema
from paramserver.base import join_first, pluralize

MIN_LOSS_REDUCTION = 0.02
"""A model must remove this fraction of the baseline's loss to count as better."""
STANDARD_ERRORS = 2.0
"""A model also counts as better if its accuracy is this many standard errors above the baseline's."""
MAX_LISTED_CLASSES = 5


def find_warnings(schema: Schema, metrics: Mapping[str, Any], *, weighted: bool) -> list[str]:
    """Return a line for each sign that a model has not learned its task.

    Args:
        schema: The model's schema.
        metrics: The result of `nodes.builtin.inference.metrics.compute_metrics`.
        weighted: True if the model was trained with class weights. Such a model trades accuracy
            for the recall of rare classes, so its balanced accuracy counts too.
    """
    if schema.task == "regression":
        if metrics["r2"] is None or metrics["r2"] >= MIN_LOSS_REDUCTION:
            return []
        return [f"the model is no better than always predicting the mean: R2 {metrics['r2']:.4f}"]
    present = [entry for entry in metrics["classes"] if entry["rows"]]
    baseline = metrics["baseline"]
    lines = []
    if schema.task == "multilabel":
        if metrics["loss"] >= (1 - MIN_LOSS_REDUCTION) * baseline["loss"] > 0:
            lines.append(
                "the model is no better than always predicting each class's frequency: loss "
                f"{metrics['loss']:.4f} against {baseline['loss']:.4f}"
            )
    elif len(present) > 1 and not _beats_baseline(metrics, weighted=weighted):
        lines.append(
            f"the model is no better than always predicting {baseline['class']!r}: accuracy "
            f"{metrics['accuracy']:.4f} against {baseline['accuracy']:.4f}, loss "
            f"{metrics['loss']:.4f} against {baseline['loss']:.4f}"
        )
    missed = [entry for entry in present if not entry["predicted"]]
    if missed and schema.positions == 1:  # no language model predicts its rarest characters
        names = join_first([repr(entry["name"]) for entry in missed], MAX_LISTED_CLASSES)
        rows = sum(entry["rows"] for entry in missed)
        is_rare = 2 * rows / len(missed) < max(entry["rows"] for entry in present)
        advice = f": {RARE_CLASS_ADVICE}" if is_rare else ""
        lines.append(
            f"the model never predicts {'class' if len(missed) == 1 else 'the classes'} {names} "
            f"({pluralize(rows, 'row')}){'' if weighted else advice}"
        )
    return lines


def _beats_baseline(metrics: Mapping[str, Any], *, weighted: bool) -> bool:
    baseline = metrics["baseline"]
    if metrics["loss"] < (1 - MIN_LOSS_REDUCTION) * baseline["loss"]:
        return True
    supports = [entry["rows"] for entry in metrics["classes"] if entry["rows"]]
    share = baseline["accuracy"]
    chance = baseline["balanced_accuracy"]
    variances = {"accuracy": share * (1 - share) / sum(supports)}
    if weighted:
        recalls = sum(chance * (1 - chance) / rows for rows in supports)
        variances["balanced_accuracy"] = recalls / len(supports) ** 2
    return any(
        metrics[name] > baseline[name] + STANDARD_ERRORS * math.sqrt(variance)
        for name, variance in variances.items()
    )
