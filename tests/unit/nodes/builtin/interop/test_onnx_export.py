"""ONNX Runtime computes what `predict` does, for every layer, step and bundled recipe."""

import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest

import paramserver
from nodes.builtin.data import Schema, load_dataset
from nodes.builtin.data.pipeline.scaling import TargetScale, Transform
from nodes.builtin.inference.inputs import open_inputs
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.loading import bundled_recipes, load_recipe
from nodes.cli.convert import export
from nodes.errors import ModelError
from paramserver.checkpoint import add_rows
from paramserver.config.spec.rows import coalesce
from paramserver.errors import UserError
from tests.harness.tables import build_model, csv_text
from tests.unit.nodes.builtin.models import test_graph

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
onnxruntime = pytest.importorskip("onnxruntime")


@pytest.fixture
def rng() -> np.random.Generator:
    """A fixed seed: the tolerances compare float32 with float64."""
    return np.random.default_rng(0)


def save(directory: Path, model: Model, schema: Schema) -> TrainedModel:
    """Save and load a model whose biases and running statistics are random too."""
    weights = model.initial_weights(1)
    rng = np.random.default_rng(2)
    for tensor in model.layout:
        if len(tensor.shape) == 1 or tensor.name.endswith("running"):
            weights[tensor.span] += rng.uniform(-0.3, 0.3, tensor.size)
    write_model(directory / "model.safetensors", weights, model, schema, "{}")
    return paramserver.load(directory)


def run(trained: TrainedModel, inputs: Any, **options: bool) -> list[np.ndarray]:
    """Export a model, check the file, and return its outputs for one array or a dict of them."""
    path = trained.path.with_suffix(".onnx")
    paramserver.export_onnx(trained, path, **options)
    onnx.checker.check_model(path, full_check=True)
    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, settings, ["CPUExecutionProvider"])
    feed = inputs if isinstance(inputs, dict) else {session.get_inputs()[0].name: inputs}
    outputs = session.run(None, feed)
    first = session.run(None, {name: values[:1] for name, values in feed.items()})
    np.testing.assert_allclose(first[0], outputs[0][:1], atol=1e-5)
    return list(outputs)


def regression(directory: Path, layers: list[dict[str, Any]]) -> TrainedModel:
    """Return a model without a softmax, which would hide an error in small logits."""
    config = ModelConfig.model_validate({"layers": [*layers, {}], "loss": "mean_squared_error"})
    return save(directory, Model(config, (24,), 3), Schema("regression", (24,), 3))


@pytest.mark.parametrize("name", test_graph.MODELS)
def test_every_layer_type(name: str, tmp_path: Path, rng: np.random.Generator) -> None:
    trained = regression(tmp_path, test_graph.MODELS[name])
    x, _ = test_graph.minibatch(rng)
    # other masks
    x[1, :6] = [0, 0, 0, 0, 0, 0]
    x[2, :6] = [2, 0, 1, 1, 0, 3]
    np.testing.assert_allclose(run(trained, x)[0], trained.predict(x), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("kind", ["rnn", "gru", "lstm"])
@pytest.mark.parametrize("activation", ["identity", "relu", "leaky_relu", "sigmoid"])
def test_recurrent_activations(
    kind: str, activation: str, tmp_path: Path, rng: np.random.Generator
) -> None:
    gates = {"recurrent_activation": "hard_sigmoid"} if kind != "rnn" else {}
    cell = {"type": kind, "units": 3, "activation": activation, **gates}
    trained = regression(tmp_path, [{"type": "reshape", "shape": [4, 6]}, cell])
    x = 3 * rng.standard_normal((3, 24), np.float32)
    np.testing.assert_allclose(run(trained, x)[0], trained.predict(x), rtol=1e-4, atol=1e-4)


def test_invalid_id_gives_nan(tmp_path: Path) -> None:
    trained = regression(tmp_path, [{"type": "embedding", "units": 2, "vocab_size": 5}])
    x = np.full((4, 24), 4, np.float32)
    x[1:, 0] = -1, 5, 0.5
    (y,) = run(trained, x)
    np.testing.assert_allclose(y[:1], trained.predict(x[:1]), atol=1e-5)
    assert np.isnan(y[1:]).all()


def test_scaling_of_inputs_and_several_outputs(tmp_path: Path, rng: np.random.Generator) -> None:
    layers = [{"units": 1, "name": "a"}, {"units": 2, "name": "b", "inputs": ["input"]}]
    outputs = [
        {"layer": "a", "loss": "binary_cross_entropy"},
        {"layer": "b", "loss": "mean_squared_error"},
    ]
    model = Model(ModelConfig.model_validate({"layers": layers, "outputs": outputs}), (2, 2), 3)
    transform = Transform(mean=1e6 + rng.random(4), factor=np.full(4, 0.7))
    target = TargetScale((0.0, 50.0, -3.0), (1.0, 20.0, 0.5))
    trained = save(tmp_path, model, Schema("regression", (2, 2), 3, (), transform, target=target))
    x = (1e6 + rng.standard_normal((5, 2, 2))).astype(np.float32)
    np.testing.assert_allclose(run(trained, x)[0], trained.predict(x), rtol=1e-5, atol=1e-5)


def messy_table(rng: np.random.Generator, rows: int, spread: float) -> dict[str, np.ndarray]:
    """Return columns as the exported model takes them; a larger ``spread`` has unseen values."""
    table = {name: rng.normal(5, spread, rows).round(2) for name in "abcdefg"}
    table["code"] = rng.integers(0, int(3 * spread), rows).astype(np.float64)
    table["day"] = (1.7e9 + rng.uniform(-1e8, 1e8, rows) * spread**3).round()
    for values in table.values():
        values[rng.random(rows) < 0.1] = np.nan
    cities = ["Oslo", "Köln", "Lima", "", *(["Pune"] if spread > 1 else [])]
    table["city"] = rng.choice(cities, rows).astype(object)
    table["label"] = rng.choice(["True", "false", "3", "maybe"], rows).astype(object)
    table["rare"] = rng.choice(
        ["x", "y", *(f"z{i}" for i in range(40))], rows, p=[0.4] * 2 + [0.005] * 40
    ).astype(object)
    return table


def as_csv(table: dict[str, np.ndarray]) -> str:
    days = table["day"].astype("datetime64[s]").astype(str)
    return csv_text({**table, "day": days}).replace("nan", "").replace("NaT", "")


ALL_PARTS = ["elapsed", "year", "month", "day", "day_of_year", "weekday", "hour", "minute"]
STEPS = [
    {"type": "clip", "columns": "a", "min": 4.0},
    {"type": "log", "columns": "a"},
    {"type": "impute", "columns": "b", "strategy": "mean"},
    {"type": "min_max", "columns": "b"},
    {"type": "quantile", "columns": "c"},
    {"type": "bucketize", "columns": "d", "boundaries": [4.5, 5.0]},
    {"type": "piecewise_linear", "columns": "e"},
    {"type": "robust_scale", "columns": "f"},
    {"type": "drop", "columns": "g"},
    {"type": "one_hot", "columns": ["code", "rare"], "min_count": 5},
    {"type": "date_parts", "columns": "day", "parts": ALL_PARTS},
    {"type": "standardize", "columns": "day:*"},
]


@pytest.mark.parametrize("pipeline", [[], STEPS], ids=["inferred", "every step"])
def test_table_preprocessing(pipeline: list[Any], tmp_path: Path, rng: np.random.Generator) -> None:
    training = messy_table(rng, 300, 1.0) | {"y": rng.choice(["ok", "worn", "défaut"], 300)}
    trained = build_model(tmp_path, as_csv(training), pipeline=pipeline)
    new = messy_table(rng, 400, 3.0)
    new["d"][:2] = 4.5, 5.0
    new["day"][:3] = 951_782_400, 4_107_542_400, -1  # 2000-02-29, 2100-03-01, 1969-12-31
    (tmp_path / "new.csv").write_text(as_csv(new))
    signature = paramserver.export_onnx(trained, tmp_path / "model.onnx")
    names = [one.name for one in signature]
    assert names[-2:] == ["probabilities", "label_"], "a column has the name label"
    probabilities, labels = run(trained, {name: new[name] for name in names[:-2]})
    np.testing.assert_allclose(probabilities, trained.predict(tmp_path / "new.csv"), atol=1e-5)
    assert labels.tolist() == [trained.class_names[row.argmax()] for row in probabilities]


def test_list_column(tmp_path: Path, rng: np.random.Generator) -> None:
    vectors = rng.standard_normal((60, 3))
    rows = [{"v": list(vector), "y": index % 2} for index, vector in enumerate(vectors)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    recipe = load_recipe(
        {"data": {"path": str(tmp_path / "rows.jsonl")}, "model": {"layers": [{}]}}, environ={}
    )
    dataset = load_dataset(recipe.config.data)
    trained = save(tmp_path, Model.for_dataset(recipe.config.model, dataset), dataset.schema)
    vectors[0, 0] = np.nan
    vectors[1, 1] = 1e3
    expected = trained.predict({"v": vectors.tolist()})
    np.testing.assert_allclose(run(trained, vectors)[0], expected, atol=1e-5)


def test_inexpressible_steps_are_all_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    table = {"note": ["a b", "b c"] * 20, "id": ["x", "y"] * 20, "n": range(40), "y": "pq" * 20}
    steps = [
        {"type": "tokenize", "columns": "note"},
        {"type": "tfidf", "columns": "note"},
        {"type": "hash", "columns": "id", "features": 4},
    ]
    trained = build_model(tmp_path, csv_text(table), pipeline=steps)
    path = tmp_path / "out.onnx"
    with pytest.raises(ModelError, match="tokenize, tfidf of column 'note'; hash of column 'id'"):
        export(tmp_path, path)
    assert not path.exists()
    export(tmp_path, path, preprocessing=False)
    assert f"float32[batch, {trained.schema.features}]" in capsys.readouterr().out
    metadata = {one.key: json.loads(one.value) for one in onnx.load(path).metadata_props}
    assert (metadata["class_names"], metadata["feature_names"][0]) == (["p", "q"], "n")
    features = np.ones((2, trained.schema.features), np.float32)
    expected = trained.postprocess(trained.run_preprocessed(features))
    np.testing.assert_allclose(run(trained, features, preprocessing=False)[0], expected, atol=1e-5)
    with pytest.raises(UserError, match="must end in .onnx"):
        export(tmp_path, tmp_path / "model.safetensors")


@pytest.mark.parametrize("name", [name for name in bundled_recipes() if name != "deepfm"])
def test_bundled_recipe(name: str, tmp_path: Path, rng: np.random.Generator) -> None:
    recipe = load_recipe(name).config
    if recipe.data.kind not in ("digits", "iris") and "PARAMSERVER_DATA" not in os.environ:
        pytest.skip("PARAMSERVER_DATA is not set")
    dataset = load_dataset(recipe.data)
    schema = dataset.schema
    trained = save(tmp_path, Pretraining(recipe.model, recipe.pretrain, dataset).model, schema)
    if schema.tabular is None:
        x = rng.integers(0, 16, (3, *schema.shape)).astype(np.float32)
        expected = trained.predict(x)
    else:  # LIBSVM
        (one, *_) = paramserver.export_onnx(trained, tmp_path / "model.onnx")
        x = (rng.random((3, int(one.type.split()[-1][:-1]))) < 0.2).astype(np.float64)
        lines = (" ".join(["0", *(f"{i}:1" for i in np.flatnonzero(row))]) for row in x)
        (tmp_path / "rows.libsvm").write_text("\n".join(lines))
        expected = trained.predict(tmp_path / "rows.libsvm")
    np.testing.assert_allclose(run(trained, x)[0].reshape(3, -1), expected, atol=1e-4)
    if schema.positions > 1:
        assert expected.sum() == pytest.approx(3 * schema.positions), "one softmax per position"
        with pytest.raises(ModelError, match="use `paramserver generate`"):
            trained.predict_classes(x)


def test_numeric_codes_in_any_spelling(tmp_path: Path, rng: np.random.Generator) -> None:
    table = {
        "zip": rng.choice(["02134", "10866", "00501", ""], 80),
        "size": rng.choice(["0.5", "2", "2.25"], 80),
        "y": rng.normal(size=80).round(3),
    }
    steps = [{"type": "cast", "columns": ["zip", "size"], "to": "category"}]
    trained = build_model(tmp_path, csv_text(table), pipeline=steps, task="regression")
    new = {
        "zip": ["02134", "2134", "2134.0", "000501", "", "NA", "77", "2134.5"],
        "size": ["0.50", ".5", "2.0", "02", "2.25", "n/a", "3", "2e0"],
    }
    feed = {name: np.array(values, object) for name, values in new.items()}
    np.testing.assert_allclose(run(trained, feed)[0], trained.predict(new), atol=1e-5)


def test_inputs_say_how_to_give_values(tmp_path: Path) -> None:
    table = {"mass": [f"{n} kg" for n in range(40)], "temp": range(40), "y": "pq" * 20}
    query = "SELECT mass, temp * 1.8 + 32 AS fahrenheit, y FROM data"
    trained = build_model(tmp_path, csv_text(table), sql=query)
    mass, temp, *_ = paramserver.export_onnx(trained, tmp_path / "model.onnx")
    assert "in kg" in mass.description
    assert "data.sql" in temp.description


def test_named_inputs_stay_apart(tmp_path: Path, rng: np.random.Generator) -> None:
    layers = [{"type": "concatenate", "inputs": ["item", "user"]}, {}]
    config = {"inputs": {"user": [2], "item": [1]}, "layers": layers, "loss": "mean_squared_error"}
    model = Model(ModelConfig.model_validate(config), (3,), 1)
    trained = save(tmp_path, model, Schema("regression", (3,), 1))
    x = rng.standard_normal((4, 3), np.float32)
    (y,) = run(trained, {"item": x[:, 2:], "user": x[:, :2]})
    np.testing.assert_allclose(y, trained.predict(x), atol=1e-5)


def sparse_model(path: Path, layers: list[dict[str, Any]], **data: Any) -> TrainedModel:
    """Save and load a model that has a random row for each id of the file ``path``."""
    keys = {"path": str(path), "sparse": True, "label": "y", **data}
    if path.suffix == ".libsvm":
        del keys["label"]
    recipe = load_recipe({"data": keys, "model": {"layers": layers}}, environ={}).config
    dataset = load_dataset(recipe.data)
    file = path.with_name("model.safetensors")
    model = Model.for_dataset(recipe.model, dataset)
    count = dataset.examples
    batch = dataset.batch(np.arange(count), *dataset.buffers(count))
    assert batch is not None
    rng = np.random.default_rng(4)
    ids = batch.ids
    write_model(file, model.initial_weights(1) + 0.01, model, dataset.schema, "{}")
    rows = {
        name: coalesce(ids, rng.normal(0, 0.3, (len(ids), spec.dim)).astype(np.float32))
        for name, spec in model.sparse_tables.items()
    }
    add_rows(file, rows)
    path.with_name("result.json").write_text(json.dumps({"settings": recipe.dump()}))
    return paramserver.load(file)


def padded(lists: list[list[Any]], padding: Any, dtype: Any) -> np.ndarray:
    return np.array([[*one, *[padding] * (4 - len(one))] for one in lists], dtype)


SPARSE_MODELS = {
    "linear": [{"type": "sparse_linear"}],
    "factorization machine": [{"type": "factorization_machine", "rank": 3}],
    "bag": [
        {"name": "bag", "type": "embedding_bag", "units": 3, "pooling": "mean"},
        {"type": "concatenate", "inputs": ["bag", "input"]},
        {},
    ],
    "shared embeddings": [
        {"name": "fields", "type": "sparse_embedding", "units": 2, "length": 7},
        {"type": "factorization_machine", "inputs": ["fields"]},
    ],
}


@pytest.mark.parametrize("name", SPARSE_MODELS)
def test_sparse_model(name: str, tmp_path: Path, rng: np.random.Generator) -> None:
    long = 2**62 + 1
    rows = [
        {
            "tags": ["a", "b", "7", "a"][: index % 5],
            "city": ["Oslo", "Köln", "東京", "007", "7", "True", None][index % 7],
            "user_id": [3, -5, long, None][index % 4],
            "age": index % 11,
            "price": rng.normal(),
            "y": index % 2,
        }
        for index in range(90)
    ]
    path = tmp_path / "rows.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    steps = [
        {"type": "ids", "columns": "user_id"},
        {"type": "bucketize", "columns": "age", "boundaries": [3, 6]},
    ]
    trained = sparse_model(path, SPARSE_MODELS[name], pipeline=steps)
    tags = [[], ["a"], ["new", "b"], ["7", "a", "a", "b"], ["new"], ["b"], []]
    new: dict[str, list[Any]] = {
        "city": ["Köln", "東京", "007", "7.0", "TRUE", "", "Pune"],
        "user_id": ["3", "003", "-5", str(long), str(long + 1), "", "4"],
        "age": [0.0, 3.0, 9.0, np.nan, 1.0, 5.0, 6.0],
        "price": [0.5, np.nan, 2.0, -1.0, 0.0, 1.0, 0.1],
    }
    feed = {
        key: np.array(one, object if key in ("city", "user_id") else None)
        for key, one in new.items()
    }
    (y, _) = run(trained, feed | {"tags": padded(tags, "", object)})
    np.testing.assert_allclose(y, trained.predict(new | {"tags": tags}), atol=1e-5)


def test_sparse_rows(tmp_path: Path) -> None:
    path = tmp_path / "rows.libsvm"
    far = 2**50
    path.write_text("".join(f"{i % 2} {i % 5}:{i} 9:-2 {far}:0.5\n" for i in range(60)))
    trained = sparse_model(path, SPARSE_MODELS["factorization machine"])
    path.write_text(f"0 1:30 9:-1 {far}:2\n0 77:1\n0 2:0.5 8:1\n")
    indices = padded([[1, 9, far], [77], [2, 8]], 0, np.int64)
    values = padded([[30, -1, 2], [1], [0.5, 1]], np.nan, np.float64)
    (y, _) = run(trained, {"features": values, "features:indices": indices})
    np.testing.assert_allclose(y, trained.predict(path), atol=1e-5)


def test_sparse_model_that_cannot_be_exported_exactly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "rows.csv"
    moved = tmp_path / "moved.csv"
    out = tmp_path / "out.onnx"
    moved.write_text(csv_text({"city": "abcd" * 10, "y": "pq" * 20}))
    path.write_text(moved.read_text())
    trained = sparse_model(path, SPARSE_MODELS["linear"])
    path.write_text(moved.read_text().replace("d,", "e,"))
    with pytest.raises(ModelError, match="hashes of 1 id.*--data"):
        export(tmp_path, out)
    path.unlink()
    with pytest.raises(ModelError, match="hashes of 4 ids.*--data"):
        export(tmp_path, out)
    assert not out.exists()
    export(tmp_path, out, data=[str(moved)])

    with open_inputs(moved, trained.schema, trained.input_options()) as inputs:
        (batch,) = (one.ids for one in inputs.batches)
    assert batch is not None
    feed = {"ids": batch.ids[batch.indices][:, None], "values": batch.values[:, None]}
    (y, _) = run(trained, feed, preprocessing=False)
    np.testing.assert_allclose(y, trained.predict(moved), atol=1e-5)

    monkeypatch.setattr("nodes.builtin.interop.onnx.export.MAX_SPARSE_ROWS", 3)
    with pytest.raises(ModelError, match="4 rows, and ONNX export is limited to 3"):
        export(tmp_path, out)


def test_only_an_earlier_export_is_replaced(tmp_path: Path) -> None:
    trained = build_model(tmp_path, "x,class\n" + "1.5,a\n2.5,b\n" * 10)
    path = tmp_path / "model.onnx"
    for _ in range(2):
        paramserver.export_onnx(trained, path)
    for content in (b"no model", path.read_bytes().replace(b"paramserver", b"other tools")):
        path.write_bytes(content)
        with pytest.raises(UserError, match="model.onnx exists"):
            paramserver.export_onnx(trained, path)
        assert path.read_bytes() == content
