"""Metrics of predictions, from their `MetricState`: as scikit-learn defines them, with zero_division=0."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from nodes.data.schema import Schema
from nodes.inference.exact_sums import FRACTION_BITS, mean
from nodes.inference.metric_state import TOP, MetricState
from paramserver.base.arrays import Doubles, Floats

LARGEST_MATRIX = 1000
"""The most classes for which a confusion matrix is made."""


def compute_metrics(schema: Schema, state: MetricState) -> dict[str, object]:
    """Return the metrics of one row at least.

    In a classification:

    - ``loss``: the mean cross-entropy, which scikit-learn calls log loss;
    - ``accuracy``, and ``top_5``: the share of rows whose class is among the five largest outputs,
      None unless there are more than five classes (of equal outputs the first one counts as larger,
      in scikit-learn the last);
    - ``macro`` and ``micro``: ``precision``, ``recall`` and ``f1``, as the mean over the classes that
      occur as a label or a prediction, and over the rows;
    - ``mcc``: Matthews' correlation coefficient, 0 if all rows have one class or are taken for one;
    - ``roc_auc``: the area under the ROC curve, with more than two classes the mean over each class
      against the rest. Classes without rows are left out, where scikit-learn has no result. None if
      only one class has rows, or for more outputs than `nodes.inference.metric_state.MAX_SCORES`;
    - ``majority``: the ``name`` of the most frequent class of these rows, and the ``accuracy`` of
      always answering it;
    - ``classes``: for each its ``name``, the ``rows`` of it, ``precision``, ``recall`` and ``f1``;
    - ``confusion`` [true class][predicted class], None beyond `LARGEST_MATRIX` classes.

    In a regression, in the targets' own units: ``mse`` and ``mae`` (the means over targets), ``r2``,
    the mean over targets, None if a target is the same in every row (scikit-learn has 0 or 1),
    ``targets`` with the three of each, and ``loss``, the mean squared error on the scale that the
    model was trained on.
    """
    return _regression(schema, state) if schema.task == "regression" else _classes(schema, state)


def _classes(schema: Schema, state: MetricState) -> dict[str, object]:
    classes, rows = schema.outputs, state.rows
    labels, chosen = np.divmod(state.pairs, classes)
    true, guessed, right = (np.zeros(classes, np.int64) for _ in range(3))
    np.add.at(true, labels, state.counts)
    np.add.at(guessed, chosen, state.counts)
    hits = labels == chosen
    right[labels[hits]] = state.counts[hits]
    precision, recall = _ratio(right, guessed), _ratio(right, true)
    f1 = _ratio(2 * right, true + guessed)
    accuracy = int(right.sum()) / rows
    there = true + guessed > 0
    confusion = None
    if classes <= LARGEST_MATRIX:
        matrix = np.zeros((classes, classes), np.int64)
        matrix[labels, chosen] = state.counts
        confusion = matrix.tolist()
    return {
        "loss": mean(state.sums[0], rows),
        "accuracy": accuracy,
        "top_5": state.sums[1] / rows if classes > TOP else None,
        "macro": {
            name: float(values[there].mean())
            for name, values in (("precision", precision), ("recall", recall), ("f1", f1))
        },
        "micro": dict.fromkeys(("precision", "recall", "f1"), accuracy),
        "mcc": _matthews(true.tolist(), guessed.tolist(), int(right.sum())),
        "roc_auc": _roc_auc(state.scores, state.labels),
        "majority": {
            "name": schema.labels[int(true.argmax())],
            "accuracy": int(true.max()) / rows,
        },
        "classes": [
            {
                "name": name,
                "rows": int(true[code]),
                "precision": float(precision[code]),
                "recall": float(recall[code]),
                "f1": float(f1[code]),
            }
            for code, name in enumerate(schema.labels)
        ],
        "confusion": confusion,
    }


def _matthews(true: list[int], guessed: list[int], right: int) -> float:
    """Return Matthews' coefficient for any number of classes (Gorodkin 2004)."""
    rows = sum(true)
    covariance = right * rows - sum(one * other for one, other in zip(true, guessed, strict=True))
    spread = (rows**2 - sum(one**2 for one in true)) * (rows**2 - sum(one**2 for one in guessed))
    return covariance / math.sqrt(spread) if spread else 0.0


def _roc_auc(scores: Floats, labels: npt.NDArray[np.int32]) -> float | None:
    """Return the area under the ROC curve of outputs [rows, classes], the mean over the classes."""
    outputs = scores.astype(np.float64)
    if scores.shape[1] == 2:
        areas = [_area(outputs[:, 1] - outputs[:, 0], labels == 1)]
    else:
        # Logarithms of the probabilities order rows as these do, and stay apart near 0.
        outputs -= outputs.max(axis=1, keepdims=True, initial=-np.inf)
        outputs -= np.log(np.exp(outputs).sum(axis=1, keepdims=True))
        areas = [_area(outputs[:, code], labels == code) for code in np.unique(labels)]
    there = [area for area in areas if area is not None]
    return _mean(there) if there else None


def _area(scores: Doubles, positive: npt.NDArray[np.bool_]) -> float | None:
    """Return the share of pairs of a positive and a negative row that scores order; a tie is half."""
    _, places = np.unique(scores, return_inverse=True)
    ups = np.bincount(places[positive], minlength=len(scores))
    downs = np.bincount(places[~positive], minlength=len(scores))
    pairs = int(ups.sum()) * int(downs.sum())
    below = np.cumsum(downs) - downs
    return int((ups * (2 * below + downs)).sum()) / (2 * pairs) if pairs else None


def _regression(schema: Schema, state: MetricState) -> dict[str, object]:
    rows = state.rows
    scale = schema.target.std if schema.target is not None else (1.0,) * schema.outputs
    mse, mae, known = [], [], []
    r2: list[float | None] = []
    for first in range(0, len(state.sums), 4):
        total, squares, errors, distances = state.sums[first : first + 4]
        mse.append(mean(errors, rows))
        mae.append(mean(distances, rows))
        spread = (rows * squares << FRACTION_BITS) - total**2
        if spread > 0:
            known.append((spread - (rows * errors << FRACTION_BITS)) / spread)
        r2.append(known[-1] if spread > 0 else None)
    return {
        "loss": _mean([one / wide**2 for one, wide in zip(mse, scale, strict=True)]),
        "mse": _mean(mse),
        "mae": _mean(mae),
        "r2": _mean(known) if len(known) == len(r2) else None,
        "targets": [
            {"mse": one, "mae": two, "r2": three}
            for one, two, three in zip(mse, mae, r2, strict=True)
        ],
    }


def _mean(values: Sequence[float]) -> float:
    return math.fsum(values) / len(values)


def _ratio(part: npt.NDArray[np.int64], whole: npt.NDArray[np.int64]) -> Doubles:
    ratio: Doubles = part / np.maximum(whole, 1)
    return ratio
