"""Classification and regression metrics, defined as in scikit-learn with ``zero_division=0``."""

from __future__ import annotations

import math
from statistics import fmean
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.schema import Schema
from nodes.builtin.inference.metric_state import TOP_K, MetricState
from paramserver.base import Doubles, Floats

MAX_CONFUSION_CLASSES = 1000
"""The largest number of classes for which a confusion matrix is computed."""

Totals = npt.NDArray[Any]
"""Numbers of rows, or sums of their sample weights."""


def compute_metrics(schema: Schema, state: MetricState) -> dict[str, object]:
    """Compute the evaluation metrics from an accumulated state.

    Classification metrics:

    - `loss`: The mean cross-entropy (log loss).
    - `accuracy`: The fraction of rows classified correctly.
    - `top_5`: Top-5 accuracy; None with five classes or fewer. Ties favor the lower class index,
      whereas scikit-learn favors the higher.
    - `macro`, `micro`: The averaged `precision`, `recall` and `f1`. The macro average covers the
      classes that occur as a label or a prediction.
    - `mcc`: The Matthews correlation coefficient; 0 if all labels or all predictions are equal.
    - `roc_auc`: The area under the ROC curve; for more than two classes, the one-vs-rest macro
      average over the classes that occur. None if only one class occurs, or if rows times classes
      exceeds `nodes.builtin.inference.metric_state.MAX_SCORES`.
    - `balanced_accuracy`: The mean recall of the classes that occur as a label.
    - `baseline`: The best constant prediction for these rows: the most frequent `class`, the
      `accuracy` and `balanced_accuracy` of always predicting it, and the `loss` of predicting the
      class frequencies.
    - `classes`: Per class, its `name`, `rows` (support), the number of rows `predicted` as it,
      `precision`, `recall` and `f1`.
    - `confusion`: The confusion matrix [true class][predicted class]; None for more than
      `MAX_CONFUSION_CLASSES` classes.

    With sample weights, every metric is weighted, but `rows`, `predicted` and `confusion` count rows.

    Multi-label metrics, for which a class is predicted if its probability exceeds 0.5:

    - `loss`: The binary cross-entropy, averaged over rows and classes.
    - `subset_accuracy`: The fraction of rows with all classes right.
    - `hamming_loss`: The fraction of wrong decisions, over rows and classes.
    - `macro`, `micro`, `classes`: As above, but the macro average covers all classes.
    - `roc_auc`: The macro average over the classes that some rows have and others lack.
    - `baseline`: The `loss` of predicting each class's frequency, and its `hamming_loss`.

    Regression metrics, averaged over the targets:

    - `mse`, `mae`: The mean squared and mean absolute error, in the original units.
    - `r2`: The coefficient of determination; None if a target is constant, where scikit-learn
      returns 0 or 1.
    - `loss`: The mean squared error on the scale used in training.
    - `targets`: The `name`, `mse`, `mae` and `r2` of each target.
    - `baseline`: The `mse` and `loss` of always predicting the mean of these rows, whose `r2` is 0.

    Args:
        schema: The model's schema.
        state: The state of at least one row, from `compute_state` or `merge_states`.

    Returns:
        The metrics by name, as JSON-serializable values.

    Examples:
        >>> from nodes.builtin.inference.metric_state import compute_state
        >>> schema = Schema("classification", (1,), 2)
        >>> logits, labels = np.array([[2.0, 0.0], [1.0, 0.0]]), np.array([0, 1])
        >>> compute_metrics(schema, compute_state(schema, logits, labels))["accuracy"]
        0.5
    """
    if schema.task == "regression":
        return _regression(schema, state)
    return (_multilabel if schema.task == "multilabel" else _classification)(schema, state)


def _multilabel(schema: Schema, state: MetricState) -> dict[str, object]:
    counts, cells = np.zeros((2, schema.outputs, 2, 2))
    counts.flat[state.pairs] = state.counts
    cells.flat[state.pairs] = state.cell_totals()
    true = cells[:, 1].sum(axis=1)
    predicted = cells[:, :, 1].sum(axis=1)
    correct = cells[:, 1, 1]
    scores = _class_scores(true, predicted, correct)
    pooled = _class_scores(*(one.sum(keepdims=True) for one in (true, predicted, correct)))
    shares = _ratio(cells.sum(axis=2), cells.sum(axis=(1, 2))[:, None])
    columns = zip(state.scores.T, state.labels.T == 1, strict=True)
    areas = [_binary_auc(logits, positive, state.weights) for logits, positive in columns]
    return {
        "loss": state.sums[0] / state.sums[2],
        "subset_accuracy": state.sums[1] / state.sums[2],
        "hamming_loss": float((cells[:, 0, 1] + cells[:, 1, 0]).sum() / cells.sum()),
        "macro": {name: float(values.mean()) for name, values in scores.items()},
        "micro": {name: float(values[0]) for name, values in pooled.items()},
        "roc_auc": _mean_of_defined(areas),
        "baseline": {
            "hamming_loss": float(shares.min(axis=1).mean()),
            "loss": _entropy(shares) / schema.outputs,
        },
        "classes": _list_classes(
            schema, counts[:, 1].sum(axis=1), counts[..., 1].sum(axis=1), scores
        ),
    }


def _class_scores(true: Totals, predicted: Totals, correct: Totals) -> dict[str, Doubles]:
    """Return each class's precision, recall and F1, given its labels, predictions and hits."""
    f1 = _ratio(2 * correct, true + predicted)
    return {"precision": _ratio(correct, predicted), "recall": _ratio(correct, true), "f1": f1}


def _list_classes(
    schema: Schema, rows: Totals, predicted: Totals, scores: dict[str, Doubles]
) -> list[dict[str, object]]:
    return [
        {"name": name, "rows": int(rows[code]), "predicted": int(predicted[code])}
        | {score: float(values[code]) for score, values in scores.items()}
        for code, name in enumerate(schema.labels)
    ]


def _entropy(shares: Doubles) -> float:
    return math.fsum(shares[shares > 0] * np.log(1 / shares[shares > 0]))


def _classification(schema: Schema, state: MetricState) -> dict[str, object]:
    classes = schema.outputs
    totals = state.cell_totals()
    labels, predictions = np.divmod(state.pairs, classes)
    true, predicted = (np.bincount(codes, totals, classes) for codes in (labels, predictions))
    correct = np.bincount(labels, totals * (labels == predictions), classes)
    rows, guesses = (np.bincount(codes, state.counts, classes) for codes in (labels, predictions))
    scores = _class_scores(true, predicted, correct)
    accuracy = float(correct.sum() / true.sum())
    present = true + predicted > 0
    shares = true[true > 0] / true.sum()
    confusion = None
    if classes <= MAX_CONFUSION_CLASSES:
        matrix = np.zeros((classes, classes), np.int64)
        matrix[labels, predictions] = state.counts
        confusion = matrix.tolist()
    return {
        "loss": state.sums[0] / state.sums[2],
        "accuracy": accuracy,
        "top_5": state.sums[1] / state.sums[2] if classes > TOP_K else None,
        "macro": {name: float(values[present].mean()) for name, values in scores.items()},
        "micro": dict.fromkeys(("precision", "recall", "f1"), accuracy),
        "mcc": _matthews(true.tolist(), predicted.tolist(), float(correct.sum())),
        "roc_auc": _roc_auc(state.scores, state.labels, state.weights),
        "balanced_accuracy": float(scores["recall"][true > 0].mean()),
        "baseline": {
            "class": schema.labels[int(true.argmax())],
            "accuracy": float(shares.max()),
            "balanced_accuracy": 1 / len(shares),
            "loss": _entropy(shares),
        },
        "classes": _list_classes(schema, rows, guesses, scores),
        "confusion": confusion,
    }


def _matthews(true: list[float], predicted: list[float], correct: float) -> float:
    """Return the multiclass Matthews correlation coefficient (Gorodkin 2004)."""
    rows = sum(true)
    covariance = correct * rows - sum(t * p for t, p in zip(true, predicted, strict=True))
    variances = math.prod(sum(one) ** 2 - sum(n**2 for n in one) for one in (true, predicted))
    return covariance / math.sqrt(variances) if variances > 0 else 0.0


def _roc_auc(scores: Floats, labels: npt.NDArray[np.int32], weights: Floats) -> float | None:
    """Return the ROC AUC of logits [rows, classes], one-vs-rest and macro-averaged if multiclass."""
    outputs = scores.astype(np.float64)
    if scores.shape[1] == 2:
        areas = [_binary_auc(outputs[:, 1] - outputs[:, 0], labels == 1, weights)]
    else:
        # Log-probabilities rank rows as probabilities do, but do not underflow to 0.
        outputs -= outputs.max(axis=1, keepdims=True, initial=-np.inf)
        outputs -= np.log(np.exp(outputs).sum(axis=1, keepdims=True))
        areas = [
            _binary_auc(outputs[:, code], labels == code, weights) for code in np.unique(labels)
        ]
    return _mean_of_defined(areas)


def _binary_auc(
    scores: Floats | Doubles, positive: npt.NDArray[np.bool_], weights: Floats
) -> float | None:
    """Return the ROC AUC of a binary classifier, or None if only one class occurs.

    The AUC is the fraction of (positive, negative) pairs that are ranked correctly. A tie counts as
    half. Unless ``weights`` is empty, a pair counts as the product of its sample weights.
    """
    _, ranks = np.unique(scores, return_inverse=True)
    factors = weights if len(weights) else 1.0
    positives, negatives = (np.bincount(ranks, mask * factors) for mask in (positive, ~positive))
    pairs = float(positives.sum() * negatives.sum())
    below = np.cumsum(negatives) - negatives
    return float((positives * (2 * below + negatives)).sum()) / (2 * pairs) if pairs else None


def _regression(schema: Schema, state: MetricState) -> dict[str, object]:
    *sums, weight = state.sums
    scale = schema.target.std if schema.target is not None else (1.0,) * schema.outputs
    names = schema.target_names or map(str, range(schema.outputs))
    mse = []
    mae = []
    variances = []
    r2: list[float | None] = []
    for first in range(0, len(sums), 4):
        total, squares, squared_errors, absolute_errors = sums[first : first + 4]
        mse.append(squared_errors / weight)
        mae.append(absolute_errors / weight)
        variance = weight * squares - total**2
        variances.append(max(variance, 0) / weight**2)
        r2.append((variance - weight * squared_errors) / variance if variance > 0 else None)
    return {
        "loss": fmean([error / std**2 for error, std in zip(mse, scale, strict=True)]),
        "mse": fmean(mse),
        "mae": fmean(mae),
        "r2": None if None in r2 else _mean_of_defined(r2),
        "baseline": {
            "mse": fmean(variances),
            "loss": fmean([error / std**2 for error, std in zip(variances, scale, strict=True)]),
            "r2": 0.0,
        },
        "targets": [
            dict(zip(("name", "mse", "mae", "r2"), values, strict=True))
            for values in zip(names, mse, mae, r2, strict=True)
        ],
    }


def _mean_of_defined(scores: list[float | None]) -> float | None:
    """Return the mean of the scores that are not None, or None if there are no such scores."""
    defined = [score for score in scores if score is not None]
    return fmean(defined) if defined else None


def _ratio(numerator: Totals, denominator: Totals) -> Doubles:
    ratio: Doubles = numerator / np.where(denominator > 0, denominator, 1)
    return ratio
