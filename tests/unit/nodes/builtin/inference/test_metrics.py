"""Metrics match scikit-learn's, and are bit-identical for any partitioning of the rows."""

from dataclasses import replace
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from sklearn.metrics import (
    confusion_matrix,
    log_loss,
    matthews_corrcoef,
    mean_absolute_error,
    mean_squared_error,
    precision_recall_fscore_support,
    r2_score,
    roc_auc_score,
    top_k_accuracy_score,
)

from nodes.builtin.data import Schema
from nodes.builtin.data.pipeline.scaling import TargetScale
from nodes.builtin.inference import metric_state
from nodes.builtin.inference.exact_sums import FRACTION_BITS, exact_sum, exact_sum_of_squares
from nodes.builtin.inference.metric_state import (
    compute_state,
    deserialize_state,
    merge_states,
    serialize_state,
)
from nodes.builtin.inference.metrics import compute_metrics
from nodes.errors import DataError


def measure(schema: Schema, outputs: np.ndarray, targets: np.ndarray) -> Any:
    return compute_metrics(schema, compute_state(schema, outputs, targets))


def softmax(outputs: np.ndarray) -> Any:
    return np.exp(outputs) / np.exp(outputs).sum(axis=1, keepdims=True)


def test_classification_metrics_match_scikit_learn(rng: np.random.Generator) -> None:
    # Bounded logits, because scikit-learn clips probabilities at 2e-16 and we do not.
    outputs = rng.uniform(-5, 5, size=(200, 7)).astype(np.float32).astype(np.float64)
    labels = rng.integers(0, 6, 200).astype(np.int32)  # no row of the last class
    outputs[:, 1] -= 11  # the second class is never predicted
    result = measure(Schema("classification", (2,), 7, tuple("abcdefg")), outputs, labels)
    predicted = outputs.argmax(axis=1)
    classes = range(7)
    assert result["accuracy"] == pytest.approx((predicted == labels).mean())
    share = np.bincount(labels).max() / 200
    name = "abcdefg"[int(np.bincount(labels).argmax())]
    prior = np.tile(np.bincount(labels) / 200, (200, 1))
    assert result["baseline"] == {
        "class": name,
        "accuracy": pytest.approx(share),
        "balanced_accuracy": 1 / 6,
        "loss": pytest.approx(log_loss(labels, prior)),
    }
    assert result["loss"] == pytest.approx(
        log_loss(labels, softmax(outputs), labels=classes), rel=1e-6
    )
    assert result["top_5"] == top_k_accuracy_score(labels, outputs, k=5, labels=classes)
    assert result["mcc"] == pytest.approx(matthews_corrcoef(labels, predicted))
    assert result["confusion"] == confusion_matrix(labels, predicted, labels=classes).tolist()
    expected = precision_recall_fscore_support(
        labels, predicted, labels=classes, average=None, zero_division=0
    )
    for code, (entry, name) in enumerate(zip(result["classes"], "abcdefg", strict=True)):
        assert entry["name"] == name
        numbers = [entry["precision"], entry["recall"], entry["f1"], entry["rows"]]
        assert numbers == pytest.approx([column[code] for column in expected])
    for average in ("macro", "micro"):
        means = precision_recall_fscore_support(labels, predicted, average=average, zero_division=0)
        assert list(result[average].values()) == pytest.approx(means[:3])


def test_roc_auc_with_ties_matches_scikit_learn(rng: np.random.Generator) -> None:
    labels = rng.integers(0, 4, 300).astype(np.int32)
    outputs = np.round(rng.normal(size=(300, 4)) + 0.5 * np.eye(4)[labels], 0)
    result = measure(Schema("classification", (2,), 4), outputs, labels)
    expected = roc_auc_score(labels, softmax(outputs).round(12), multi_class="ovr")
    assert result["roc_auc"] == pytest.approx(expected, abs=1e-3)  # rounding changes ties
    by_hand = []
    for code in range(4):
        score = softmax(outputs)[:, code]
        apart = score[labels == code][:, None] - score[labels != code]
        by_hand.append(((apart > 1e-9) + 0.5 * (abs(apart) <= 1e-9)).mean())
    assert result["roc_auc"] == pytest.approx(np.mean(by_hand), abs=1e-3)
    two = labels > 1
    result = measure(Schema("classification", (2,), 2), outputs[:, :2], two.astype(np.int32))
    assert result["roc_auc"] == pytest.approx(roc_auc_score(two, outputs[:, 1] - outputs[:, 0]))
    entry = measure(Schema("classification", (2,), 2), outputs[:, :2], np.zeros(300, np.int32))
    assert (entry["roc_auc"], entry["mcc"], entry["top_5"]) == (None, 0.0, None)


def test_the_loss_of_a_confident_error_is_finite() -> None:
    outputs = np.array([[1000.0, 0.0]])
    result = measure(Schema("classification", (1,), 2), outputs, np.array([1], np.int32))
    assert (result["loss"], result["accuracy"]) == (1000.0, 0.0)


def test_no_confusion_matrix_for_many_classes() -> None:
    labels = np.array([3, 60_000], np.int32)
    outputs = np.zeros((2, 65_536))
    outputs[0, 3] = 1
    result = measure(Schema("classification", (1,), 65_536), outputs, labels)
    assert result["confusion"] is None
    assert result["accuracy"] == 0.5
    assert result["classes"][60_000]["recall"] == 0.0


def test_regression_metrics_match_scikit_learn(rng: np.random.Generator) -> None:
    targets = rng.normal(size=(50, 2)).astype(np.float32)
    outputs = targets + rng.normal(size=(50, 2)) * [0.1, 2.0]
    schema = Schema("regression", (3,), 2)
    result = measure(schema, outputs, targets)
    per_target = result.pop("targets")
    assert result.pop("baseline")["r2"] == 0
    assert result == pytest.approx(
        {
            "loss": mean_squared_error(targets, outputs),
            "mse": mean_squared_error(targets, outputs),
            "mae": mean_absolute_error(targets, outputs),
            "r2": r2_score(targets, outputs),
        }
    )
    for target, entry in enumerate(per_target):
        pair = targets[:, target], outputs[:, target]
        assert entry == pytest.approx(
            {
                "name": str(target),
                "mse": mean_squared_error(*pair),
                "mae": mean_absolute_error(*pair),
                "r2": r2_score(*pair),
            }
        )
    scaled = replace(schema, target=TargetScale((1.0, 2.0), (2.0, 4.0)))
    loss = (mean_squared_error(targets, outputs, multioutput="raw_values") / [4, 16]).mean()
    assert measure(scaled, outputs, targets)["loss"] == pytest.approx(loss)
    targets[:, 1] = 3.3
    result = measure(schema, outputs, targets)
    assert (result["r2"], result["targets"][1]["r2"]) == (None, None)
    assert result["targets"][0]["r2"] is not None


def test_r2_is_accurate_with_a_large_offset(rng: np.random.Generator) -> None:
    targets = 1e9 + rng.normal(size=(100, 1))
    outputs = targets + rng.normal(size=(100, 1)) * 0.1
    result = measure(Schema("regression", (3,), 1), outputs, targets)
    assert result["r2"] == pytest.approx(r2_score(targets, outputs), rel=1e-6)


@pytest.mark.parametrize("classes", [0, 2, 3, 10, 65])
def test_metrics_are_bit_identical_for_any_partitioning(
    classes: int, rng: np.random.Generator
) -> None:
    rows = 500
    if classes:
        schema = Schema("classification", (1,), classes)
        outputs = rng.normal(size=(rows, classes)).astype(np.float32) * 9
        truth: np.ndarray = rng.integers(0, classes, rows).astype(np.int32)
    else:
        schema = Schema("regression", (1,), 3)
        outputs = rng.normal(size=(rows, 3)) * [1e-20, 1.0, 1e20]
        truth = rng.normal(size=(rows, 3)) * [1e-20, 1.0, 1e20]
    whole = measure(schema, outputs, truth)
    for parts in (2, 7, 100):
        cuts = np.sort(rng.integers(0, rows + 1, parts - 1))
        pieces = zip(np.split(outputs, cuts), np.split(truth, cuts), strict=True)
        result = [
            deserialize_state(serialize_state(compute_state(schema, *piece, examples=rows)), schema)
            for piece in pieces
        ]
        assert compute_metrics(schema, merge_states(result)) == whole


def test_roc_auc_is_skipped_above_max_scores(
    monkeypatch: pytest.MonkeyPatch, rng: np.random.Generator
) -> None:
    monkeypatch.setattr(metric_state, "MAX_SCORES", 300)
    schema = Schema("classification", (1,), 3)
    outputs = rng.normal(size=(101, 3))
    labels = rng.integers(0, 3, 101).astype(np.int32)
    whole = measure(schema, outputs, labels)
    assert whole["roc_auc"] is None
    assert measure(schema, outputs[:100], labels[:100])["roc_auc"] is not None
    parts = [
        compute_state(schema, outputs[:60], labels[:60]),
        compute_state(schema, outputs[60:], labels[60:]),
    ]
    assert compute_metrics(schema, merge_states(parts)) == whole


def test_each_sequence_position_counts_as_a_row(rng: np.random.Generator) -> None:
    outputs = rng.normal(size=(6, 4 * 3))
    labels = rng.integers(0, 3, (6, 4)).astype(np.int32)
    result = measure(Schema("classification", (4,), 3, positions=4), outputs, labels)
    flat = measure(Schema("classification", (4,), 3), outputs.reshape(24, 3), labels.reshape(24))
    assert result == flat


def test_sums_are_exact(rng: np.random.Generator) -> None:
    values = np.ldexp(rng.normal(size=300), rng.integers(-400, 400, 300))
    values[:3] = 5e-324, 0.0, -1.7e308
    assert Fraction(exact_sum(values), 1 << FRACTION_BITS) == sum(map(Fraction, values.tolist()))
    few = values[np.abs(np.log2(np.abs(values) + 1e-300)) < 400]
    squares = sum(Fraction(value) ** 2 for value in few.tolist())
    assert Fraction(exact_sum_of_squares(few), 1 << FRACTION_BITS) == squares


def test_corrupt_state_is_rejected(rng: np.random.Generator) -> None:
    schema = Schema("classification", (1,), 3)
    good = compute_state(schema, rng.normal(size=(9, 3)), rng.integers(0, 3, 9).astype(np.int32))
    for other in (
        serialize_state(good)[:-1],
        b"",
        serialize_state(replace(good, rows=10)),
        serialize_state(replace(good, labels=good.labels + 3)),
        serialize_state(replace(good, sums=good.sums[:1])),
    ):
        with pytest.raises(DataError, match="a worker's metrics (are corrupt|do not match)"):
            deserialize_state(other, schema)
    with pytest.raises(DataError, match="do not match the model"):
        deserialize_state(serialize_state(good), Schema("classification", (1,), 2))
