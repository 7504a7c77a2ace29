"""`nodes.evaluate`: the same metrics as the command, on a file, arrays or the test split."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

import nodes
from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.arrays.saving import write_arrays
from nodes.builtin.models import Model
from nodes.builtin.models.file import write_model
from nodes.builtin.recipe.loading import load_recipe
from nodes.cli.model import evaluate
from nodes.errors import DataError
from paramserver.errors import NotReady


@pytest.fixture
def iris_model(tmp_path: Path) -> Path:
    """Write a logistic regression fitted to iris as a model file."""
    document = {"data": {"source": "iris"}, "model": {"layers": [{}]}}
    recipe = load_recipe(document, environ={}).config
    iris = load_dataset(recipe.data)
    fitted = LogisticRegression().fit(iris.train.features(), iris.train.labels())
    weights = np.append(fitted.coef_.T, fitted.intercept_).astype(np.float32)
    path = tmp_path / "iris.safetensors"
    model = Model.for_dataset(recipe.model, iris)
    write_model(path, weights, model, iris.schema, json.dumps(recipe.dump_for_model()))
    return path


def test_library_matches_the_command(iris_model: Path, capsys: pytest.CaptureFixture[str]) -> None:
    metrics = nodes.evaluate(iris_model, device="numpy")
    assert capsys.readouterr() == ("", ""), "the library call prints nothing"
    evaluate(iris_model, json_=True, device="numpy")
    assert json.loads(capsys.readouterr().out) == metrics
    assert (metrics["rows"], metrics["task"]) == (30, "classification")


def test_arrays_match_the_same_data_in_a_file(iris_model: Path, tmp_path: Path) -> None:
    iris = load_dataset(DataConfig(source="iris"))
    x = iris.train.features() / iris.schema.transform.factor + iris.schema.transform.mean
    np.savez(tmp_path / "iris.npz", x=x, y=iris.train.labels())
    model = nodes.load(iris_model)
    from_file = nodes.evaluate(model, tmp_path / "iris.npz", device="numpy")
    from_arrays = nodes.evaluate(model, (x, iris.train.labels()), device="numpy")
    assert from_arrays == {**from_file, "data": None}
    assert from_arrays["accuracy"] > 0.9


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (
            (np.ones((3, 4)), np.ones(2)),
            "data: array 'y' has shape .2., but the features have 3 rows",
        ),
        ((np.ones((3, 2)), np.ones(3)), "data: array 'x' has 2 features per row"),
        (np.ones((2, 4)), r"data: expected a file, a data frame or arrays \(x, y\), not ndarray"),
        ("there-is-none.csv", "there-is-none.csv: no such file"),
    ],
)
def test_invalid_data_gives_a_one_line_error(iris_model: Path, data: Any, text: str) -> None:
    with pytest.raises(DataError, match=text) as caught:
        nodes.evaluate(iris_model, data, device="numpy")
    assert "\n" not in str(caught.value)


def test_missing_device_raises_not_ready(iris_model: Path) -> None:
    with pytest.raises(NotReady):
        nodes.evaluate(iris_model, device="there is none")


def test_model_trained_on_an_in_memory_dataset_has_a_test_split(tmp_path: Path) -> None:
    iris = load_dataset(DataConfig(source="iris"))
    flags = write_arrays(iris, tmp_path / "data.npz")
    recipe = load_recipe("iris", flags=flags, environ={}).config
    model = Model.for_dataset(recipe.model, iris)
    path = tmp_path / "model.safetensors"
    weights = model.initial_weights(3)
    write_model(path, weights, model, iris.schema, json.dumps(recipe.dump_for_model()))
    (tmp_path / "result.json").write_text(json.dumps({"settings": recipe.dump()}))
    metrics = nodes.evaluate(tmp_path, device="numpy")
    x = iris.test.features() / iris.schema.transform.factor + iris.schema.transform.mean
    expected = nodes.evaluate(tmp_path, (x, iris.test.labels()), device="numpy")
    assert metrics["rows"] == 30
    assert metrics["loss"] == pytest.approx(expected["loss"], rel=1e-5)
