"""Sample weights stay with their rows, weight every metric, and are never a feature."""

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import paramserver
from nodes.builtin.api.arguments import RecipeArguments
from nodes.builtin.data import DataConfig, Schema, load_dataset
from nodes.builtin.data.preparation import writer
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.sources import save_in_memory
from nodes.builtin.inference.metric_state import (
    compute_state,
    deserialize_state,
    merge_states,
    serialize_state,
)
from nodes.builtin.inference.metrics import compute_metrics
from nodes.builtin.learning.compute import ModelCompute
from nodes.errors import DataError
from paramserver.base import Span
from paramserver.errors import UserError
from paramserver_kernels.factory import open_engine
from paramserver_kernels.optimizer import OptimizerSpec
from tests.harness.local_steps import local_steps
from tests.unit.nodes.builtin.driver.test_labels import fit, served, task_of, write_rows


def scores(metrics: Any) -> list[float]:
    """Return all metrics that are not numbers of rows."""
    if isinstance(metrics, dict | list):
        parts = metrics.values() if isinstance(metrics, dict) else metrics
        return [score for part in parts for score in scores(part)]
    return [metrics] if isinstance(metrics, float) else []


@pytest.mark.parametrize("task", ["classification", "regression", "multilabel"])
def test_metrics_equal_those_of_repeated_rows(rng: np.random.Generator, task: Any) -> None:
    schema = Schema(task, (1,), 6)
    outputs = rng.normal(size=(60, 6))
    repeats = rng.integers(0, 9, 60)
    y = outputs + rng.normal(size=outputs.shape)
    if task == "regression":
        # rounded products would lose the variance
        outputs = outputs + 1.7e9
        y = y + 1.7e9
    else:
        y = y.argmax(axis=1) if task == "classification" else 1 * (y > 0)
    repeated = compute_state(schema, outputs.repeat(repeats, 0), y.repeat(repeats, 0))
    weights = (1e-3 * repeats).astype(np.float32)
    whole = compute_metrics(schema, compute_state(schema, outputs, y, 60, weights))
    assert scores(whole) == pytest.approx(
        scores(compute_metrics(schema, repeated)), rel=1e-5, abs=1e-6
    )
    parts = [
        compute_state(schema, outputs[s], y[s], 60, weights[s]) for s in (np.s_[:23], np.s_[23:])
    ]
    received = [deserialize_state(serialize_state(part), schema) for part in parts]
    assert compute_metrics(schema, merge_states(received)) == whole


@pytest.mark.parametrize("sparse", [False, True])
def test_weights_stay_with_their_rows_across_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sparse: bool
) -> None:
    monkeypatch.setattr(writer, "BLOCK_BYTES", 500)
    monkeypatch.setattr(writer, "RUN_BYTES", 1500)
    y = np.arange(1, 201)
    path = write_rows(tmp_path / "rows.csv", {"w": y, "city": ["a", "b"] * 100, "y": y})
    keys = {"task": "regression", "standardize_target": False, "sparse": sparse}
    data = load_dataset(DataConfig(path=path, sample_weight="w", **keys))
    for split in (data.train, data.test):
        x, y = split.buffers(len(split))
        w = np.zeros(len(split), np.float32)
        split.gather(np.arange(len(split))[::-1], x, y, w)
        np.testing.assert_allclose(w, y[:, 0] / y.mean(), rtol=1e-5)


@pytest.mark.parametrize("header", [True, False])
def test_only_training_and_evaluation_read_the_column(
    tmp_path: Path, rng: np.random.Generator, header: bool
) -> None:
    w = rng.uniform(0.1, 5, 100)
    x = rng.normal(size=100)
    y = rng.normal(size=100)
    path = write_rows(tmp_path / "rows.csv", {"w": w, "x": x, "y": y})
    if not header:
        path.write_text(path.read_text().partition("\n")[2])
    model, tested = fit(path, 2, data__sample_weight=0, data__test_path=str(path))
    predictions = model.predict(x[:, None])
    np.testing.assert_array_equal(model.predict(path), predictions)
    assert served(model, [[x[0]]]) == [{"y": predictions[0, 0]}]
    errors = np.abs(predictions[:, 0] - y)
    np.savez(arrays := tmp_path / "rows.npz", x=x[:, None], y=y, sample_weight=w)
    for metrics, weights in [
        (tested, w),
        (paramserver.evaluate(model, arrays, device="numpy"), w),
        (paramserver.evaluate(model, path, device="numpy"), w),
        (paramserver.evaluate(model, (x[:, None], y), device="numpy"), None),
        (paramserver.evaluate(model, (x[:, None], y), sample_weight=w, device="numpy"), w),
    ]:
        assert metrics["mae"] == pytest.approx(np.average(errors, weights=weights), rel=1e-5)
    continued = load_dataset(DataConfig(path=path, task="regression"), Pretrained(model.schema))
    assert continued.train.weighted
    assert continued.schema.tabular.columns == model.schema.tabular.columns


def test_local_steps_are_weighted(tmp_path: Path, rng: np.random.Generator) -> None:
    x, y, w = rng.uniform(size=(3, 40))
    np.savez(path := tmp_path / "rows.npz", x=x[:, None], y=y, sample_weight=w)
    task = task_of(path)
    local = OptimizerSpec("sgd")
    compute = ModelCompute(
        open_engine("numpy"), task.model, task.dataset, seed=0, max_batch=16, local=local
    )
    weights = task.model.initial_weights(0)
    steps = local_steps(0, [Span(0, 8), Span(8, 16)], 0.0)
    compute.write_weights(0, weights)
    loss = compute.train_locally(steps).sums["loss"]
    assert loss == pytest.approx(
        compute.gradient(weights, 0, 0, 16, np.empty_like(weights)).sums["loss"]
    )


@pytest.mark.parametrize("bad", [-1, float("nan"), float("inf"), 1e60, "heavy", None])
def test_invalid_weights_are_refused(tmp_path: Path, bad: Any) -> None:
    x = np.arange(30.0)
    y = np.arange(30) % 2
    w = [0] * 30 if bad is None else [*[1] * 29, bad]
    with pytest.raises(DataError, match=r"'w'|no row remains"):
        task_of(
            write_rows(tmp_path / "rows.csv", {"w": w, "x": x, "y": y}), data__sample_weight="w"
        )
    np.savez(tmp_path / "rows.npz", x=x[:, None], y=y, sample_weight=w)
    with pytest.raises(DataError, match="sample_weight"):
        task_of(tmp_path / "rows.npz")
    with pytest.raises(DataError, match="sample_weight"):
        save_in_memory((pa.table({"x": x}), y), tmp_path, w)


def test_weights_that_cannot_apply_are_refused(tmp_path: Path) -> None:
    columns = {"x": np.arange(30.0), "w": [1, 2] * 15}
    with pytest.raises(UserError, match="is the label"):
        task_of(write_rows(tmp_path / "rows.csv", columns), data__sample_weight="w")
    with pytest.raises(UserError, match="name a column"):
        save_in_memory(pa.table(columns), tmp_path, columns["w"])
    with pytest.raises(UserError, match="30 numbers"):
        save_in_memory((columns["x"], columns["w"]), tmp_path, [1, 2])


@pytest.mark.parametrize(
    ("query", "lines_up"),
    [
        ("FROM data", True),
        ("SELECT *, rank() OVER (ORDER BY x) FROM data", True),
        ("FROM (SELECT *, rank() OVER (ORDER BY x) FROM data)", False),
        ("FROM data ORDER BY x", False),
        ("FROM data WHERE x > 0", False),
    ],
)
def test_an_array_of_weights_lines_up_with_a_query_or_is_refused(
    tmp_path: Path, rng: np.random.Generator, query: str, lines_up: bool
) -> None:
    w = rng.uniform(0.1, 5, 50)
    x = rng.normal(size=50)
    y = rng.normal(size=50)
    model, _ = fit(path := write_rows(tmp_path / "rows.csv", {"x": x, "y": y}), 1)
    np.savez(arrays := tmp_path / "rows.npz", x=x[:, None], y=y, sample_weight=w)
    expected = np.average(np.abs(model.predict(path)[:, 0] - y), weights=w)
    for data, weights in [(path, w), (arrays, None)]:
        keys: dict[str, Any] = {"sample_weight": weights, "sql": query, "device": "numpy"}
        if lines_up:
            assert paramserver.evaluate(model, data, **keys)["mae"] == pytest.approx(expected, 1e-5)
        else:
            with pytest.raises(DataError, match=r"sample_weight: .* query"):
                paramserver.evaluate(model, data, **keys)


def test_an_array_of_weights_shifts_no_column_index(
    tmp_path: Path, rng: np.random.Generator
) -> None:
    a, b, c, y, w = rng.uniform(size=(5, 50))
    flags = {"data.sample_weight": w, "data.drop": [-3]}
    given = RecipeArguments("train", None, (pa.table({"a": a, "b": b, "c": c}), y), None, flags)
    with given.open(tmp_path, lambda path: None) as (recipe, _):
        data = load_dataset(recipe.data)
    assert data.train.weighted
    assert data.schema.tabular.columns == ("a", "c")
    assert Pretrained.of(data.schema, {"drop": [-3]}, None).keys["drop"] == ["b"]
