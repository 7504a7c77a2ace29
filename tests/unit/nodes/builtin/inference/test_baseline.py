"""Warnings about models that are no better than a constant prediction."""

import numpy as np
import pytest

from nodes.builtin.data import Schema
from nodes.builtin.inference.baseline import find_warnings
from tests.unit.nodes.builtin.inference.test_metrics import measure

SCHEMA = Schema("classification", (1,), 2, ("ok", "fraud"))
LABELS = (np.arange(1000) < 20).astype(np.int32)


def warnings_for(fraud: np.ndarray, *, weighted: bool = False) -> list[str]:
    """Return the warnings for these predicted probabilities of the rare class."""
    outputs = np.log(np.stack([1 - fraud, fraud], axis=1))
    return find_warnings(SCHEMA, measure(SCHEMA, outputs, LABELS), weighted=weighted)


def test_a_constant_model_gets_both_warnings() -> None:
    useless, missed = warnings_for(np.full(1000, 0.02))
    assert "no better than always predicting 'ok': accuracy 0.9800 against 0.9800" in useless
    assert "class 'fraud' (20 rows): to find a rare class, lower its decision threshold" in missed


def test_good_probabilities_beat_the_baseline_even_if_a_class_is_never_predicted() -> None:
    (line,) = warnings_for(np.where(LABELS, 0.4, 0.01))
    assert "never predicts" in line
    assert not warnings_for(np.where(LABELS, 0.9, 0.01))


def test_a_weighted_model_is_judged_by_its_balanced_accuracy() -> None:
    alarms = np.where(np.arange(1000) < 200, 0.7, 0.3)
    assert not warnings_for(alarms, weighted=True)
    assert warnings_for(alarms)
    assert warnings_for(alarms[::-1], weighted=True)


def test_a_regression_is_compared_with_the_mean(rng: np.random.Generator) -> None:
    schema = Schema("regression", (1,), 1)
    targets = rng.normal(5, 3, (100, 1))
    constant = measure(schema, np.full((100, 1), 5.0), targets)
    assert constant["baseline"]["mse"] == pytest.approx(targets.var())
    assert "predicting the mean" in find_warnings(schema, constant, weighted=False)[0]
    assert not find_warnings(schema, measure(schema, targets + 1, targets), weighted=False)
