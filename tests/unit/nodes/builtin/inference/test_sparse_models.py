"""Predicting with, and fine-tuning, a saved model that has rows."""

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import paramserver
from nodes.builtin.data import load_dataset
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model
from nodes.builtin.models.file import write_model
from nodes.builtin.models.warm_start import warm_start
from nodes.builtin.recipe.loading import load_recipe
from nodes.cli.describe import summary
from nodes.errors import DataError, ModelError
from paramserver.checkpoint.rows import add_rows
from paramserver.config.spec.rows import coalesce
from tests.harness.sparse_models import deepfm
from tests.harness.tables import load_text
from tests.unit.nodes.builtin.data.pipeline.test_ids import expected_id
from tests.unit.nodes.builtin.recipe.test_auto import infer

LINEAR = [{"name": "linear", "type": "sparse_linear"}]


def save(directory: Path, text: str, layers: list[dict[str, Any]], **data: Any) -> TrainedModel:
    """Save a model for a CSV table, with a random row for each of its ids, and load it."""
    (path := directory / "train.csv").write_text(text)
    document = {"data": {"path": str(path), "test": 0.0, **data}, "model": {"layers": layers}}
    recipe = load_recipe(document, environ={}).config
    dataset = load_dataset(recipe.data)
    file = directory / "model.safetensors"
    model = Model.for_dataset(recipe.model, dataset)
    write_model(file, model.initial_weights(0), model, dataset.schema, "")
    batch = dataset.batch(np.arange(dataset.examples), *dataset.buffers(dataset.examples))
    assert batch is not None
    rng = np.random.default_rng(0)
    rows = {
        name: coalesce(batch.ids, rng.normal(size=(len(batch.ids), spec.dim)).astype(np.float32))
        for name, spec in model.sparse_tables.items()
    }
    add_rows(file, rows)
    return paramserver.load(file)


@pytest.mark.parametrize("other", ["guest", 2**64 - 1, 7], ids=["text", "unsigned", "integers"])
def test_an_id_that_became_a_float_is_refused_however_training_stored_it(
    tmp_path: Path, other: object
) -> None:
    user = 2**62 + 1
    steps = [{"type": "ids", "columns": "user"}]
    model = save(tmp_path, f"user,y\n{user},0\n{other},1\n", LINEAR, pipeline=steps)
    weights = model.rows["linear"].lookup(np.array([expected_id("user", user)]))
    expected = [1 / (1 + np.exp(-weights[0, 0])), 0.5]
    assert model.predict([{"user": user}, {"user": None}])[:, 1] == pytest.approx(expected)
    (path := tmp_path / "new.csv").write_text(f"user\n7\n{float(user)}\n")
    (sheet := tmp_path / "sheet.csv").write_text("user\n4.61169E+18\n")
    for given in (path, sheet, pa.table({"user": [float(user), None]})):
        with pytest.raises(DataError, match="has lost digits as a float"):
            model.predict(given)
    exact, rounded = Predictor(model).predict([[{"user": user}], [{"user": float(user)}]])
    assert isinstance(exact, list)
    assert "has lost digits as a float" in str(rounded)


def test_cells_without_a_known_id_are_counted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = [{"type": "tokenize", "columns": "note"}, {"type": "ids", "columns": ["shop", "note"]}]
    model = save(tmp_path, "shop,note,y\na,red pump,0\nb,old,1\nb,,1\n", LINEAR, pipeline=steps)
    capsys.readouterr()
    model.predict({"shop": ["a", "b", "a"], "note": ["new red", None, "old new"]})
    assert not capsys.readouterr().err
    model.predict({"shop": ["A", "b", "B", "a"], "note": [None, "big new", "new old", "red"]})
    line = "data: ids unknown to the model in 'shop' (2 rows), 'note' (1 row)\n"
    assert capsys.readouterr().err == line


@pytest.mark.parametrize("classes", ["pq", "pqr"])
@pytest.mark.parametrize("kind", ["sparse_linear", "factorization_machine", "wide and deep"])
def test_a_new_class_costs_no_weights(tmp_path: Path, classes: str, kind: str) -> None:
    text = "shop,city,x,y\n" + "".join(f"s{c},c{c},{n}.5,{c}\n" for n, c in enumerate(classes)) * 10
    layers: list[dict[str, Any]] = [{"type": kind}]
    if kind == "wide and deep":
        deep = {"name": "deep", "inputs": ["input"], "units": len(classes)}
        layers = [*LINEAR, deep, {"type": "add", "inputs": ["linear", "deep"]}]
    base = save(tmp_path, text, layers)
    recipe = infer(tmp_path, text + "sa,ca,1,a\n" * 10, model__weights=str(base.path))
    data = load_dataset(recipe.data, Pretrained(base.schema))
    model = Model.for_dataset(recipe.model, data)
    weights = model.initial_weights(1)
    line, rows = warm_start(model, base.path, weights, data.schema)
    assert "randomly initialized: none" in line
    write_model(file := tmp_path / "wider.safetensors", weights, model, data.schema, "")
    add_rows(file, rows)
    old = paramserver.load(file).predict(tmp_path / "train.csv")[:, :-1]
    expected = base.predict(tmp_path / "train.csv")
    np.testing.assert_allclose(old / old.sum(axis=1, keepdims=True), expected, atol=1e-5)


def test_shared_factors_take_no_new_class(tmp_path: Path) -> None:
    text = "shop,y\n" + "a,p\nb,q\n" * 10
    file = save(tmp_path, text, deepfm(2)).path
    assert infer(tmp_path, text, model__weights=str(file)).model.reads_ids
    with pytest.raises(ModelError, match=r"new classes \('r'\)"):
        infer(tmp_path, text + "c,r\n" * 10, model__weights=str(file))


@pytest.mark.parametrize(("header", "moved"), [("city,shop", False), ("city,site", True)])
def test_fine_tuning_reports_fields_that_moved(tmp_path: Path, header: str, moved: bool) -> None:
    base = save(tmp_path, "shop,city,y\na,x,p\nb,z,q\n", deepfm(2))
    text = f"{header},y\nx,a,p\nz,b,q\n"
    schema = load_text(
        tmp_path / "new.csv",
        text,
        Pretrained(base.schema),
        sparse=True,
        test=0.0,
        drop=["shop"] * moved,
    ).schema
    line, _ = warm_start(base.model, base.path, base.weights.copy(), schema)
    assert ("the columns 'city', 'site' take the places of others" in line) == moved
    with pytest.raises(ModelError, match=r"is a directory"):
        warm_start(base.model, tmp_path, base.weights.copy(), schema)


def test_summary_takes_the_data_options_of_train(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (path := tmp_path / "t.csv").write_text("y,shop\n" + "0,a\n1,b\n" * 20)
    summary("deepfm", data=path, label="y")
    assert "input shop id" in " ".join(capsys.readouterr().out.split())
