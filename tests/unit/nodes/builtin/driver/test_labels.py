"""Every kind of label means the same in training, metrics, `predict`, the service and ONNX."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import paramserver
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.spark_outputs import SparkOutputs
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.recipe.loading import load_recipe
from nodes.builtin.worker.compute import ModelCompute
from nodes.cli.model import predict
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import plan_of
from tests.unit.nodes.builtin.interop.test_onnx_export import run as run_onnx

ROWS = 200


@pytest.fixture
def rng() -> np.random.Generator:
    """A fixed seed: the tests assert what a short training reaches."""
    return np.random.default_rng(0)


def write_rows(path: Path, columns: dict[str, Any]) -> Path:
    """Write columns as CSV or as JSON Lines."""
    lists = (one.tolist() if isinstance(one, np.ndarray) else one for one in columns.values())
    rows = list(zip(*lists, strict=True))
    if path.suffix == ".csv":
        lines = [",".join(map(str, row)) for row in (columns, *rows)]
    else:
        lines = [json.dumps(dict(zip(columns, row, strict=True))) for row in rows]
    path.write_text("\n".join(lines) + "\n")
    return path


def task_of(path: Path, **keys: object) -> RecipeTask:
    """Infer the recipe of a file, as `paramserver train` does, but with a linear model."""
    flags = {key.replace("__", "."): value for key, value in keys.items()}
    recipe = load_recipe(path, flags={"model.layers": [{}]} | flags, environ={}).config
    return plan_of(recipe).task


def fit(path: Path, steps: int = 60, **keys: object) -> tuple[TrainedModel, dict[str, Any]]:
    """Train by gradient descent without a cluster; return the model and its test metrics."""
    task = task_of(path, **keys)
    data, weights = task.dataset, task.model.initial_weights(0)
    compute = ModelCompute(open_engine("numpy"), task.model, data, seed=0, max_batch=ROWS)
    gradient, rate = np.empty_like(weights), 0.2 if data.task == "regression" else 5.0
    for _ in range(steps):
        compute.gradient(weights, 0, 0, data.examples, gradient)
        weights = weights - np.float32(rate / data.examples) * gradient
    task.save(path.with_name("model.safetensors"), weights, {})
    report = task.test_report([compute.evaluate(weights, 0, len(data.test)).measured])
    return paramserver.load(path.parent), report


def predicted_rows(model: TrainedModel, path: Path) -> list[list[str]]:
    """Return the cells that `paramserver predict` writes."""
    predict(model.path, path, path.with_name("out.csv"))
    return list(csv.reader(path.with_name("out.csv").read_text().splitlines()))


def served(model: TrainedModel, rows: list[Any]) -> list[dict[str, Any]]:
    (answer,) = Predictor(model).predict([rows])
    assert isinstance(answer, list)
    return answer


@pytest.mark.parametrize("suffix", [".csv", ".npz"])
def test_a_target_with_a_large_offset_keeps_its_precision(
    tmp_path: Path, rng: np.random.Generator, suffix: str
) -> None:
    km = rng.uniform(0, 30, ROWS).round(1)
    arrival, path = 1.7e9 + 3 * km + rng.normal(size=ROWS), tmp_path / f"arrivals{suffix}"
    if suffix == ".csv":
        write_rows(path, {"km": km, "arrival": arrival})
    else:
        np.savez(path, x=km[:, None], y=arrival)
    model, metrics = fit(path)
    predictions = model.predict(path)
    error = np.abs(predictions[:, 0] - arrival).mean()
    assert max(error, metrics["mae"]) < 1.1
    assert paramserver.evaluate(model, path, device="numpy")["mae"] == pytest.approx(error)
    assert [[float(y)] for (y,) in predicted_rows(model, path)[1:]] == predictions.tolist()
    predict(model.path, path, tmp_path / "out.npy")
    np.testing.assert_array_equal(np.load(tmp_path / "out.npy"), predictions)
    assert served(model, [[km[0]]]) == [{"y": predictions[0, 0]}]
    (exported,) = run_onnx(model, km if suffix == ".csv" else km[:, None].astype("f4"))
    np.testing.assert_allclose(exported, predictions, rtol=0, atol=1e-4)
    if suffix == ".csv":
        (columns,) = SparkOutputs(model).predict(pa.record_batch({"km": km}), [])
        assert columns.field("prediction").to_pylist() == predictions[:, 0].tolist()


@pytest.mark.parametrize(
    ("suffix", "classes"),
    [
        (".npz", [2**60, 2**60 + 1]),
        (".jsonl", [2**60, 2**60 + 1]),
        (".csv", [-1, 2**63 + 1]),
        (".csv", [10**20, 10**20 + 1]),
    ],
)
def test_large_integers_stay_distinct_classes(
    tmp_path: Path, suffix: str, classes: list[int]
) -> None:
    x, y, path = np.arange(40) % 2, classes * 20, tmp_path / f"codes{suffix}"
    if suffix == ".npz":
        np.savez(path, x=x[:, None], y=y)
    else:
        write_rows(path, {"x": x, "code": y})
    model, _ = fit(path, steps=5)
    assert model.predict_classes(path).tolist() == y
