"""Data warnings before a run, and learning rate suggestions after divergence."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.driver.sanity_checks import (
    check_data,
    rate_after_divergence,
    suggest_learning_rate,
    untrained_loss,
)
from nodes.builtin.models import Model
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.pretraining.config import PretrainConfig
from nodes.errors import DataError
from tests.harness.run_states import epoch_end


def rows(folder: Path, y: Any, **keys: Any) -> Dataset:
    x = np.random.default_rng(1).normal(size=(len(y), 2))
    np.savez(folder / "mine.npz", x=x, y=np.array(y))
    return load_dataset(DataConfig.model_validate({"path": folder / "mine.npz", **keys}))


def test_batch_larger_than_the_dataset_warns(tmp_path: Path) -> None:
    data = rows(tmp_path, [0, 1] * 10)
    (line,) = check_data(data, 128)
    assert line.startswith("train.batch_size = 128 is more than there are training rows (16)")
    assert check_data(data, 16) == []


def test_class_missing_from_the_test_set_warns(tmp_path: Path) -> None:
    (line,) = check_data(rows(tmp_path, [0, 1] * 10 + [2]), 1)
    assert "no test row is of class 2 (1 training row): the test says nothing about it" in line
    (line,) = check_data(rows(tmp_path, [0, 1] * 100 + list(range(2, 22))), 1)
    assert "20 classes (2, 3, 4, 5, 6 and 15 more; 1 training row at most)" in line
    assert check_data(rows(tmp_path, [0, 1] * 10 + [2], test=0.0), 1) == []


def test_continuous_label_used_as_classes_warns(tmp_path: Path) -> None:
    (line,) = check_data(rows(tmp_path, list(range(30)), test=0.0), 8)
    assert (
        "the label has 30 classes in 30 training rows: if it is continuous, set data.task" in line
    )


@pytest.mark.parametrize(
    ("y", "task", "says"),
    [
        ([0] * 10, "classification", "array 'y' is 0 in every row, but classification needs"),
        ([3] * 10, "classification", "array 'y' is 3 in every row, but classification needs"),
        (
            [14.62] * 10,
            "regression",
            "the label is 14.62 in every training row.*data.label the right column",
        ),
    ],
)
def test_constant_label_is_rejected(tmp_path: Path, y: Any, task: str, says: str) -> None:
    with pytest.raises(DataError, match=says):
        check_data(rows(tmp_path, y, task=task), 1)


def test_one_constant_target_of_several_warns(tmp_path: Path) -> None:
    data = rows(tmp_path, [[row, 5.0] for row in range(20)], task="regression")
    assert check_data(data, 1) == ["mine: target 1 is the same in every training row"]


def test_untrained_loss_covers_initial_weights_and_constant_prediction(tmp_path: Path) -> None:
    def loss(data: Dataset) -> float:
        model = Model.for_dataset(ModelConfig.model_validate({"layers": [{}]}), data)
        return untrained_loss(model, data, 1) or 0.0

    digits = load_dataset(DataConfig(source="digits"))
    assert np.log(10) * 0.99 < loss(digits) < 5
    raw = rows(tmp_path, [0.0, 2000.0] * 20, task="regression", standardize_target=False)
    assert loss(raw) >= 999_999


@pytest.mark.parametrize(
    ("ends", "last", "next_rate"),
    [
        ([], 1000.0, 100.0),
        ([(0.3, 0.05), (0.2, 0.05), (1e6, 1000.0)], 1000.0, 0.05),
        ([(0.3, 0.05), (0.2, 1000.0), (1e6, 1000.0)], 1000.0, 0.05),  # raised between two epochs
        ([(0.3, 0.5), (1e6, 0.5)], 0.5, 0.05),
        ([(0.3, 0.5), (1e6, 0.1)], 0.1, 0.01),
    ],
)
def test_divergence_suggests_a_stable_or_lower_learning_rate(
    ends: list[tuple[float, float]], last: float, next_rate: float
) -> None:
    epochs = [epoch_end(1, metrics={"loss": loss}, learning_rate=rate) for loss, rate in ends]
    state = {"events": epochs, "learning_rate": last}
    assert rate_after_divergence(state, 2.3) == pytest.approx(next_rate)


def test_pretraining_divergence_suggests_a_lower_pretraining_rate() -> None:
    pretrain = PretrainConfig(method="rbm", learning_rate=(5.0, 3.0))

    def remedy(layer: str | None, *losses: float) -> str:
        ends = [{"metrics": {"loss": 0.1}, "learning_rate": 3.0, "pretraining": "layer 1 of 1"}]
        ends += [
            {"metrics": {"loss": loss}, "learning_rate": 0.5, "pretraining": None}
            for loss in losses
        ]
        state = {
            "events": [epoch_end(1, **end) for end in ends],
            "learning_rate": 0.5,
            "pretraining": layer,
        }
        key, lower = suggest_learning_rate(state, 2.3, pretrain)
        return f"{key}={lower:.3g}"

    assert remedy("layer 2 of 2") == "pretrain.learning_rate=0.3"
    assert remedy(None, 1e9, 1e9) == "pretrain.learning_rate=0.3", "it began with exploded weights"
    assert remedy(None, 0.3, 1e9, 1e9) == "train.learning_rate=0.05"
