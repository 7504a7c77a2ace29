"""Every kind of label means the same in training, metrics, `predict`, the service and ONNX."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from sklearn import metrics as reference

import paramserver
from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.analysis.tabular import analyze_tabular
from nodes.builtin.data.sources import save_in_memory
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.inference.metrics_text import format_report
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.spark_outputs import SparkOutputs
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.models.file import read_pretrained
from nodes.builtin.recipe.loading import load_recipe
from nodes.cli.model import predict
from nodes.cli.options import data_flags
from nodes.errors import ModelError
from paramserver.errors import UserError
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import plan_of
from tests.harness.command import run_in_process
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
    data = task.dataset
    weights = task.model.initial_weights(0)
    compute = ModelCompute(open_engine("numpy"), task.model, data, seed=0, max_batch=ROWS)
    gradient = np.empty_like(weights)
    rate = 0.2 if data.task == "regression" else 5.0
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
    arrival = 1.7e9 + 3 * km + rng.normal(size=ROWS)
    path = tmp_path / f"arrivals{suffix}"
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
    x = np.arange(40) % 2
    y = classes * 20
    path = tmp_path / f"codes{suffix}"
    if suffix == ".npz":
        np.savez(path, x=x[:, None], y=y)
    else:
        write_rows(path, {"x": x, "code": y})
    model, _ = fit(path, steps=5)
    assert model.predict_classes(path).tolist() == y


def test_several_label_columns_are_several_targets(
    tmp_path: Path, rng: np.random.Generator
) -> None:
    x, noise = rng.normal(size=(2, ROWS))
    columns = {"width": x + noise, "x": x, "height": 100 + 10 * (x + noise)}
    path = write_rows(tmp_path / "parts.csv", columns)
    model, metrics = fit(path, data__label=data_flags(None, ["height", "width"])["data.label"])
    assert model.schema.tabular.columns == ("x",)
    words = ("summary", str(path), "--label", "height", "--label", "width", "--json")
    _, _, _, output, *_ = json.loads(run_in_process("paramserver", *words).stdout)[-1]
    assert output == [2]
    assert [target["name"] for target in metrics["targets"]] == ["height", "width"]
    y = np.stack([columns["height"], columns["width"]], 1)
    predictions = model.predict(path)
    assert 0.35 < (r2 := reference.r2_score(y, predictions)) < 0.65
    by_name = pa.table({"width": columns["width"], "height": columns["height"]})
    for data in (path, (pa.table({"x": x}), y), (pa.table({"x": x}), by_name)):
        assert paramserver.evaluate(model, data, device="numpy")["r2"] == pytest.approx(r2)
    assert predicted_rows(model, path)[0] == ["height", "width"]
    height, width = predictions[0]
    assert served(model, [{"x": x[0]}]) == [{"y": {"height": height, "width": width}}]
    np.testing.assert_allclose(run_onnx(model, x)[0], predictions, atol=1e-4)
    (outputs,) = SparkOutputs(model).predict(pa.record_batch({"x": x}), [])
    assert outputs.field("prediction").to_pylist() == predictions.tolist()
    analysis = analyze_tabular(task_of(path, data__label=["height", "width"]).recipe.data)
    assert [column.use for column in analysis.columns] == ["label", "feature", "label"]


@pytest.mark.parametrize("form", ["names", "columns", "indicators", "array"])
def test_multi_label_classification(tmp_path: Path, rng: np.random.Generator, form: str) -> None:
    x = rng.normal(size=(ROWS, 2))
    y = x + rng.normal(0, 0.3, x.shape) > 0.3
    names = ["big", "old"]
    columns = {"a": x[:, 0], "b": x[:, 1]}
    path = tmp_path / "tags.jsonl"
    keys = {}
    if form == "names":
        write_rows(path, columns | {"tags": [np.array(names)[row].tolist() for row in y]})
    elif form == "columns":
        path = write_rows(tmp_path / "tags.csv", columns | {"big": y[:, 0], "old": 1 * y[:, 1]})
        keys = {"data__label": names}
    elif form == "indicators":
        path = write_rows(path, columns | {"tags": 1 * y})
        names = ["0", "1"]
    else:
        path = tmp_path / "tags.npz"
        names = ["0", "1"]
        np.savez(path, x=x, y=y)
    model, tested = fit(path, **keys)
    assert (model.schema.task, list(model.class_names)) == ("multilabel", names)
    assert tested["micro"]["f1"] > 0.75
    probabilities = model.predict(path)
    chosen = model.predict_classes(path)
    metrics = paramserver.evaluate(model, path, device="numpy")
    assert "Hamming loss" in format_report(metrics)
    for found, expected in [
        (metrics["loss"], reference.log_loss(y.ravel(), probabilities.ravel())),
        (metrics["subset_accuracy"], reference.accuracy_score(y, chosen)),
        (metrics["hamming_loss"], reference.hamming_loss(y, chosen)),
        (metrics["micro"]["f1"], reference.f1_score(y, chosen, average="micro")),
        (metrics["macro"]["f1"], reference.f1_score(y, chosen, average="macro")),
        (metrics["roc_auc"], reference.roc_auc_score(y, probabilities)),
    ]:
        assert found == pytest.approx(expected, abs=1e-4)
    listed = [np.array(names)[row].tolist() for row in chosen]
    assert [json.loads(row[0]) for row in predicted_rows(model, path)[1:]] == listed
    assert [row["classes"] for row in served(model, x.tolist())] == listed
    exported = run_onnx(model, x.astype("f4") if form == "array" else columns)
    np.testing.assert_allclose(exported[0], probabilities, atol=1e-4)
    np.testing.assert_array_equal(exported[1], chosen)
    if form != "array":
        analysis = analyze_tabular(task_of(path, **keys).recipe.data)
        assert (analysis.task, analysis.warnings) == ("multilabel", [])
        with pytest.raises(ModelError, match="multi-label"):
            SparkOutputs(model)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"data.label": ["a", "a"]}, "twice"),
        ({"data.label": "a,b"}, "repeat --label"),
        ({"data.label": ["a", "b"], "data.task": "classification"}, "one label column"),
        ({"data.label": ["a", "b"], "data.task": "multilabel"}, "needs 0 or 1"),
        ({"data.label": "a", "data.task": "multilabel"}, "has no lists"),
        ({"data.task": "classification"}, "multilabel"),
        ({"train.class_weights": "balanced"}, "one class per row"),
    ],
)
def test_labels_that_do_not_suit_the_task_are_refused(
    tmp_path: Path, keys: dict[str, Any], message: str
) -> None:
    columns = {"x": range(30), "a": [0, 1] * 15, "b": [0, 1, 2] * 10, "tags": [["p"], ["q"]] * 15}
    with pytest.raises(UserError, match=message):
        task_of(write_rows(tmp_path / "rows.jsonl", columns), **keys)


@pytest.mark.parametrize("label", [["width", "height"], ["big", "old"], "tags"])
def test_evaluation_matches_label_columns_by_name(
    tmp_path: Path, rng: np.random.Generator, label: Any
) -> None:
    x = rng.normal(size=ROWS)
    columns = {"x": x, "width": x, "height": 100 - x, "big": x > 0, "old": x < -1}
    columns["tags"] = [["big"] * int(one > 0) + ["old"] * int(one < -1) for one in x]
    path = write_rows(tmp_path / "rows.jsonl", columns)
    model, _ = fit(path, 5, data__label=label, data__columns=["x"])
    swapped = ["old", "big"] if label == "tags" else label[::-1]
    pair = pa.table({"x": x}), pa.table({name: columns[name] for name in swapped})
    expected = paramserver.evaluate(model, path, device="numpy")["loss"]
    assert paramserver.evaluate(model, path, label=swapped, device="numpy")["loss"] == expected
    assert paramserver.evaluate(model, pair, device="numpy")["loss"] == expected


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([[1, 0, 1], [0, 0, 1], []], "has 0 targets, not 3"),
        ([[1, 1], [0, 1], [1]], "has 1 targets, not 2"),
        ([[1, -1, 1], [-1, -1, 1], [1, 1, 1]], "needs 0 or 1"),
    ],
)
def test_a_faulty_indicator_matrix_is_not_taken_for_lists_of_classes(
    tmp_path: Path, rows: list[list[int]], message: str
) -> None:
    path = write_rows(tmp_path / "rows.jsonl", {"x": np.arange(30) / 7, "tags": rows * 10})
    with pytest.raises(UserError, match=message):
        task_of(path, data__task="multilabel")


@pytest.mark.parametrize("task", ["regression", "multilabel"])
def test_the_columns_of_y_are_matched_by_name_if_x_is_an_array(
    tmp_path: Path, rng: np.random.Generator, task: str
) -> None:
    def saved(name: str, *data: Any) -> Path:
        (tmp_path / name).mkdir()
        return Path(str(save_in_memory(data, tmp_path / name)["data.path"]))

    x = rng.normal(size=(ROWS, 2))
    values = 1 * (x > [0, 1]) if task == "multilabel" else x * [1, 10] + [0, 100]
    y = pa.table({"p": values[:, 0], "q": values[:, 1]})
    swapped = y.select(["q", "p"])
    model, tested = fit(saved("old", x, y, x, swapped), 5)
    assert (model.schema.task, model.schema.output_names) == (task, ("p", "q"))
    assert [list(row.get("probabilities") or row["y"]) for row in served(model, [[0, 0]])] == [
        ["p", "q"]
    ]
    later = saved("later", x, swapped)
    for data in ((x, values), (x, y), (x, swapped), later):
        loss = paramserver.evaluate(model, data, device="numpy")["loss"]
        assert loss == pytest.approx(tested["loss"], rel=1e-4)
    base = read_pretrained(model.path)
    paths = (later, saved("plain", x, values))
    tuned = [load_dataset(DataConfig(path=path, task=task), base) for path in paths]
    assert [data.schema.output_names for data in tuned] == [("p", "q")] * 2
    np.testing.assert_array_equal(*(data.train.labels() for data in tuned))
    with pytest.raises(UserError, match="'p', 'r', not 'p', 'q'"):
        paramserver.evaluate(model, (x, y.rename_columns(["p", "r"])), device="numpy")


def test_evaluation_says_how_to_leave_out_a_new_class(tmp_path: Path) -> None:
    model, _ = fit(write_rows(tmp_path / "old.csv", {"x": range(30), "y": ["a", "b"] * 15}), 1)
    new = write_rows(tmp_path / "new.csv", {"x": range(3), "y": ["a", "b", "c"]})
    with pytest.raises(UserError, match=r"line 4: .* --sql"):
        paramserver.evaluate(model, new, device="numpy")
    assert (
        paramserver.evaluate(model, new, sql="FROM data WHERE y <> 'c'", device="numpy")["rows"]
        == 2
    )


def test_the_documented_query_splits_tags(tmp_path: Path) -> None:
    path = write_rows(tmp_path / "rows.csv", {"x": range(30), "tags": ["big;old", "", "big"] * 10})
    query = "SELECT * REPLACE (coalesce(string_split(tags, ';'), []) AS tags) FROM data"
    data = task_of(path, data__sql=query, data__test=0.0).dataset
    assert (data.schema.class_names, data.train.labels().sum(axis=0).tolist()) == (
        ("big", "old"),
        [20, 10],
    )
