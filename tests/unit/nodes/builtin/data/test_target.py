"""Regression targets are standardized for training and reported in their original units."""

from pathlib import Path

import numpy as np
import pytest

import nodes
from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.blocks.statistics import Moments
from nodes.builtin.models import Model
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.file import write_model
from tests.harness.tables import csv_text, load_text


def prices(directory: Path, **keys: object) -> Dataset:
    """Return a dataset with one target of mean 250,000 and std 50,000, and one constant target."""
    rng = np.random.default_rng(1)
    x = rng.normal(size=(50, 3))
    y = np.column_stack([250_000 + 50_000 * x[:, 0], np.full(50, 14.62)])
    np.savez(directory / "prices.npz", x=x, y=y)
    config = {"path": directory / "prices.npz", "task": "regression", "validation": 0.2, **keys}
    return load_dataset(DataConfig.model_validate(config))


def test_targets_are_standardized_with_training_statistics(tmp_path: Path) -> None:
    data = prices(tmp_path)
    plain = prices(tmp_path, standardize_target=False)
    assert data.train.labels()[:, 0].mean() == pytest.approx(0, abs=1e-6)
    assert data.train.labels()[:, 0].std() == pytest.approx(1)
    assert not data.train.labels()[:, 1].any(), "a constant is exactly 0"
    assert data.schema.target is not None
    for scaled, original in (
        (data.train.labels(), plain.train.labels()),
        (data.validation.labels(), plain.validation.labels()),
    ):
        np.testing.assert_allclose(data.schema.target.inverse(scaled), original, rtol=1e-6)
    np.testing.assert_allclose(
        data.schema.target.inverse(data.test.labels()), plain.test.labels(), rtol=1e-6
    )
    assert plain.schema.target is None
    assert data.fingerprint() != plain.fingerprint()


def test_predictions_are_in_original_units(tmp_path: Path) -> None:
    data = prices(tmp_path)
    model = Model.for_dataset(ModelConfig.model_validate({"layers": [{}]}), data)
    weights = np.zeros(model.size, np.float32)
    weights[0] = 1.0  # the first target is the first feature
    write_model(tmp_path / "model.safetensors", weights, model, data.schema, "{}")
    loaded = nodes.load(tmp_path)
    assert loaded.schema == data.schema
    with np.load(tmp_path / "prices.npz") as arrays:
        np.testing.assert_allclose(loaded.predict(arrays["x"]), arrays["y"], rtol=0.02)


def test_inverse_round_trips_at_any_magnitude() -> None:
    for size in (1e-30, 1.0, 1e30):
        y = (np.array([[1.0], [2.0], [4.0]]) * size).astype(np.float32)
        scale = Moments.of(y).scale()
        np.testing.assert_allclose(scale.inverse(scale.apply(y)), y, rtol=1e-6)


@pytest.mark.parametrize(
    ("tail", "skipped"), [((99_999_999, -9999), 2), ((100, 600, 5000, 40_000), 0)]
)
def test_absurd_targets_are_skipped_but_a_long_tail_is_not(
    tmp_path: Path, tail: tuple[int, ...], skipped: int
) -> None:
    labels = [*(30 + row / 10 for row in range(100)), *tail]
    text = csv_text({"size": [row % 7 for row in range(len(labels))], "price": labels})
    dataset = load_text(tmp_path / "prices.csv", text, task="regression", on_error="skip", test=0.0)
    assert dataset.examples == len(labels) - skipped
