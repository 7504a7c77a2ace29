"""The model file, and predictions with a loaded model."""

import json
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import nodes
from nodes.builtin.data import DataConfig, Dataset, Schema, load_dataset
from nodes.builtin.data.arrays.saving import write_arrays
from nodes.builtin.inference.evaluation import _load_recipe_dataset
from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.builtin.models.forward import EngineForward
from nodes.errors import DataError, ModelError
from paramserver_kernels.factory import open_engine
from tests.harness.devices import OPENCL

RECIPE = json.dumps({"data": {"source": "iris"}})


def iris_text() -> str:
    rng = np.random.default_rng(3)
    rows = [(*rng.normal(size=3) * [1, 50, 0.01], "abc"[i % 3]) for i in range(60)]
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


def network(schema: Schema, *activations: str) -> Model:
    layers = [{"units": 6, "activation": name} for name in activations]
    loss = "cross_entropy" if schema.task == "classification" else "mean_squared_error"
    config = ModelConfig.model_validate({"layers": [*layers, {}], "loss": loss})
    return Model(config, schema.shape, schema.outputs)


def save_model(directory: Path, schema: Schema, *activations: str) -> Path:
    path = directory / "model.safetensors"
    model = network(schema, *activations)
    weights = np.random.default_rng(5).normal(size=model.size).astype(np.float32)
    write_model(path, weights, model, schema, RECIPE)
    return path


@pytest.fixture
def standardized(tmp_path: Path) -> Dataset:
    path = tmp_path / "mine.csv"
    path.write_text(iris_text())
    return load_dataset(DataConfig(path=path, test=0.5))


def test_predictions_match_the_training_loss(tmp_path: Path, standardized: Dataset) -> None:
    path = save_model(tmp_path, standardized.schema, "relu", "tanh", "sigmoid")
    model = nodes.load(tmp_path)
    rows = [line.split(",") for line in iris_text().splitlines()]
    raw = np.array([row[:3] for row in rows], np.float64)
    names = [row[3] for row in rows]
    probabilities = model.predict(raw)
    assert (probabilities.dtype, probabilities.shape) == (np.float32, (60, 3))
    np.testing.assert_allclose(probabilities.sum(axis=1), 1, rtol=1e-6)
    assert model.class_names == ("a", "b", "c")
    assert model.predict_classes(raw).tolist() == [
        model.class_names[i] for i in probabilities.argmax(axis=1)
    ]
    # Compare with the learner's loss on the two preprocessed splits, which cover the file.
    learner = Learner(open_engine("numpy"), model.model, 60)
    total = 0.0
    for x, y in (
        (standardized.train.features(), standardized.train.labels()),
        (standardized.test.features(), standardized.test.labels()),
    ):
        total += learner.evaluate(model.weights, x, y).sums["loss"]  # type: ignore[arg-type]
    picked = probabilities[np.arange(60), ["abc".index(name) for name in names]]
    assert -np.log(picked.astype(np.float64)).sum() == pytest.approx(total, rel=1e-5)
    assert model.schema == standardized.schema
    assert repr(model) == f"<TrainedModel {path}: 3 features, 3 classes, 129 parameters>"


def test_prediction_does_not_depend_on_the_batch(tmp_path: Path) -> None:
    schema = load_dataset(DataConfig(source="digits")).schema
    model = nodes.load(save_model(tmp_path, schema, "relu"))
    x = np.random.default_rng(1).integers(0, 17, (1500, 8, 8)).astype(np.uint8)
    whole = model.predict(x)
    np.testing.assert_array_equal(model.predict(x[1400:1401].reshape(1, 64)), whole[1400:1401])
    np.testing.assert_array_equal(model.predict(x[:3].astype(np.float64).tolist()), whole[:3])
    assert model.predict(x[:0]).shape == (0, 10)
    assert model.predict_classes(x).dtype == np.int64


def test_arrays_are_preprocessed_as_in_training(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    for x in (rng.integers(0, 256, (40, 8, 8, 3)), rng.random((40, 8, 8, 1)), rng.random(40)):
        np.savez(tmp_path / "mine.npz", x=x, y=np.arange(40) % 2)
        data = load_dataset(DataConfig(path=tmp_path / "mine.npz", test=0.0))
        model = nodes.load(save_model(tmp_path, data.schema, "relu"))
        prepared, y = data.buffers(40)
        data.batch(np.arange(40), prepared, y)
        np.testing.assert_array_equal(model.compute_outputs(x), model.run_preprocessed(prepared))


@pytest.mark.parametrize("kind", [int, str, "S1"])
def test_predicted_classes_keep_the_label_type(tmp_path: Path, kind: Any) -> None:
    x = np.random.default_rng(1).random((40, 3))
    y = (np.arange(40) % 2).astype(kind)
    keys = write_arrays((x, y), tmp_path / "mine.npz")
    data = load_dataset(DataConfig(path=Path(str(keys["data.path"]))))
    actual = nodes.load(save_model(tmp_path, data.schema)).predict_classes(x)
    assert set(actual.tolist()) <= ({0, 1} if kind is int else {"0", "1"})


class Frame:
    """A minimal stand-in for pandas.DataFrame that converts to an array."""

    def __init__(self, rows: np.ndarray) -> None:
        self._rows = rows

    def keys(self) -> list[str]:
        return list("abc")

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return self._rows


def test_array_model_accepts_a_data_frame(tmp_path: Path) -> None:
    model = nodes.load(save_model(tmp_path, Schema("regression", (3,), 2)))
    x = np.random.default_rng(1).normal(size=(5, 3))
    np.testing.assert_array_equal(model.predict(Frame(x)), model.predict(x))
    with pytest.raises(DataError, match="trained without column names"):
        model.predict({"a": 1, "b": 2, "c": 3})


def test_model_can_be_pickled_after_predicting(tmp_path: Path) -> None:
    model = nodes.load(save_model(tmp_path, Schema("regression", (3,), 2), "relu"))
    actual = model.predict(np.eye(3))
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(model)).predict(np.eye(3)), actual)


@pytest.mark.parametrize("device", OPENCL)
def test_device_outputs_match_numpy(tmp_path: Path, device: str) -> None:
    schema = load_dataset(DataConfig(source="digits")).schema
    model = nodes.load(save_model(tmp_path, schema, "relu", "tanh"))
    x = np.random.default_rng(1).integers(0, 17, (1500, 64))
    engine = open_engine(device)
    actual = model.compute_outputs(x, EngineForward(engine, model.model, model.weights))
    np.testing.assert_allclose(actual, model.compute_outputs(x), rtol=1e-5, atol=1e-5)
    engine.close()


def test_regression_predictions(tmp_path: Path) -> None:
    schema = Schema("regression", (3,), 2)
    model = nodes.load(save_model(tmp_path, schema))
    x = np.random.default_rng(1).normal(size=(5, 3))
    tensors = load_file(tmp_path / "model.safetensors")
    expected = x @ tensors["layers.0.weight"] + tensors["layers.0.bias"]
    np.testing.assert_allclose(model.predict(x), expected, rtol=1e-5)
    assert model.class_names == ()
    with pytest.raises(ModelError, match="a regression model has no classes"):
        model.predict_classes(x)


def test_object_arrays_of_numbers_are_accepted(tmp_path: Path) -> None:
    model = nodes.load(save_model(tmp_path, Schema("regression", (3,), 1)))
    rows = np.array([[0.5, 1, True], [2.0, 7, False]], object)
    np.testing.assert_array_equal(model.predict(rows), model.predict([[0.5, 1, 1], [2, 7, 0]]))


def test_file_is_usable_with_plain_safetensors(tmp_path: Path, rng: np.random.Generator) -> None:
    np.savez(tmp_path / "a.npz", x=rng.normal(size=(60, 3)) * [1, 50, 0.01], y=list("abc") * 20)
    path = save_model(tmp_path, load_dataset(DataConfig(path=tmp_path / "a.npz")).schema, "relu")
    with safe_open(path, "numpy") as file:
        stored = json.loads(file.metadata()["model"])
        t = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        assert json.loads(file.metadata()["recipe"]) == json.loads(RECIPE)
    raw = np.array([[0.3, -20.0, 0.004]])
    x = (raw - t["input.mean"]) * t["input.factor"]
    for index, layer in enumerate(stored["network"]["layers"]):
        x = x @ t[f"layers.{index}.weight"] + t[f"layers.{index}.bias"]
        x = np.maximum(x, 0) if layer["activation"] == "relu" else x
    probabilities = np.exp(x) / np.exp(x).sum()
    np.testing.assert_allclose(nodes.load(path).predict(raw), probabilities, rtol=1e-5)
    assert (stored["task"], stored["class_names"]) == ("classification", ["a", "b", "c"])


def test_loading_and_predicting_need_no_opencl(tmp_path: Path) -> None:
    path = save_model(tmp_path, Schema("classification", (4,), 3), "relu")
    code = (
        "import sys; import nodes; assert 'numpy' not in sys.modules; "
        f"model = nodes.load({str(path)!r}); model.predict([[1, 2, 3, 4]]); "
        "sys.exit('pyopencl' in sys.modules or 'aiohttp' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.parametrize(
    ("x", "message"),
    [
        (
            np.zeros((2, 3)),
            "the features have shape [2, 3], but the model expects [rows, 4] or [rows, 2, 2]",
        ),
        (np.zeros(4), "the features have shape [4], but"),
        (np.zeros((1, 4, 1)), "the features have shape [1, 4, 1], but"),
        ([[0, 1, np.nan, 2]], "row 0, feature 2: nan is not a finite float32"),
        ([[0, 1, 2, 3], [0, 1e39, 2, 3]], "row 1, feature 1: 1e+39 is not a finite float32"),
        ([["a", "b", "c", "d"]], "expected numbers"),
        ([[1, 2], [3]], "cannot convert the features to an array"),
    ],
)
def test_invalid_features_are_rejected(tmp_path: Path, x: Any, message: str) -> None:
    model = nodes.load(save_model(tmp_path, Schema("classification", (2, 2), 3)))
    with pytest.raises(DataError) as caught:
        model.predict(x)
    assert message in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1


def rewrite(path: Path, metadata: dict[str, str | None], **tensors: Any) -> None:
    """Rewrite a model file with other tensors or metadata; a value of None removes the entry."""
    with safe_open(path, "numpy") as file:
        stored = {**file.metadata(), **metadata}
    values = {**load_file(path), **tensors}
    save_file(
        {name: value for name, value in values.items() if value is not None},
        path,
        metadata={key: value for key, value in stored.items() if value is not None},
    )


def flip_bit(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def edit_metadata(path: Path, **values: Any) -> None:
    with safe_open(path, "numpy") as file:
        stored = json.loads(file.metadata()["model"])
    rewrite(path, {"model": json.dumps({**stored, **values}), "checksum": None})


WEIGHT = np.zeros((4, 3), np.float32)
CONVNET = {
    "input_shape": [1, 2, 2],
    "layers": [{"type": "conv2d", "filters": 1, "kernel_size": 9}, {}],
    "loss": "cross_entropy",
}


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (lambda path: path.unlink(), "no such file"),
        (lambda path: (path.unlink(), os.mkfifo(path)), "it is a pipe, not a file"),
        (lambda path: path.write_bytes(b""), "corrupt, or not a safetensors file"),
        (lambda path: path.write_text("x,y\n1,2\n"), "corrupt, or not a safetensors file"),
        (lambda path: path.write_bytes(path.read_bytes()[:-1]), "corrupt, or not a safetensors"),
        (lambda path: flip_bit(path, -1), "corrupt"),
        (lambda path: flip_bit(path, -40), "checksum mismatch"),
        (lambda path: rewrite(path, {"recipe": "{}"}), "checksum mismatch"),
        (lambda path: save_file({"w": WEIGHT}, path), "not a paramserver model"),
        (lambda path: rewrite(path, {"format": "paramserver-model/6"}), "paramserver-model/6"),
        (lambda path: rewrite(path, {"model": None}), "metadata model: "),
        (lambda path: rewrite(path, {"model": "{}"}), "metadata model.task: "),
        (
            lambda path: edit_metadata(path, transform={"scale": "1"}),
            "metadata model.transform.scale",
        ),
        (lambda path: edit_metadata(path, class_names=["a"]), "1 names for 3 classes"),
        (lambda path: edit_metadata(path, outputs=4), "but the data has 4 classes"),
        (lambda path: edit_metadata(path, task="regression"), "cannot use the loss cross_entropy"),
        (
            lambda path: edit_metadata(path, shape=[5]),
            "layers.0.weight is F32 [4, 3], not F32 [5, 3]",
        ),
        (
            lambda path: edit_metadata(path, network=CONVNET),
            "metadata model.layers.0: a window of 9 x 9",
        ),
        (lambda path: rewrite(path, {}, **{"layers.0.bias": None}), "layers.0.bias is missing"),
        (lambda path: rewrite(path, {}, other=WEIGHT), "unexpected tensor other"),
        (lambda path: rewrite(path, {}, **{"input.mean": WEIGHT[:, 0]}), "input.factor is missing"),
        (lambda path: rewrite(path, {}, **{"layers.0.weight": WEIGHT * np.nan}), "not finite"),
    ],
)
def test_invalid_model_file_errors(tmp_path: Path, corrupt: Any, message: str) -> None:
    path = save_model(tmp_path, Schema("classification", (4,), 3))
    corrupt(path)
    with pytest.raises(ModelError) as caught:
        nodes.load(path)
    assert str(caught.value).startswith(f"{path}: ")
    assert message in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1
    assert caught.value.exit_code == 2


def test_edited_file_loads_without_a_checksum(tmp_path: Path) -> None:
    path = save_model(tmp_path, Schema("classification", (4,), 3))
    rewrite(path, {"checksum": None}, **{"layers.0.weight": WEIGHT, "layers.0.bias": WEIGHT[0]})
    np.testing.assert_allclose(nodes.load(path).predict(np.ones((1, 4))), 1 / 3, rtol=1e-6)


def test_output_overflow_is_an_error(tmp_path: Path) -> None:
    path = save_model(tmp_path, Schema("regression", (4,), 3))
    rewrite(path, {"checksum": None}, **{"layers.0.weight": WEIGHT + 10})
    x = np.ones((1500, 4))
    x[1400] = 1e38
    with pytest.raises(ModelError, match="row 1400: .* finite"):
        nodes.load(path).predict(x)


def test_directory_without_a_model_error(tmp_path: Path) -> None:
    (tmp_path / "search").mkdir()
    (tmp_path / "search/best.safetensors").touch()
    with pytest.raises(ModelError, match=r"such as .*search/best\.safetensors$"):
        nodes.load(tmp_path / "search")
    with pytest.raises(ModelError, match=r"contains no model\.safetensors: pass the directory"):
        nodes.load(tmp_path)


def test_unknown_home_directory_error() -> None:
    with pytest.raises(ModelError, match="cannot expand ~"):
        nodes.load("~nobody-of-this-name/runs/one")


def test_model_write_is_atomic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = save_model(tmp_path, Schema("classification", (4,), 3))
    before = path.read_bytes()

    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.fsync", full)
    with pytest.raises(Exception, match="No space left on device"):
        save_model(tmp_path, Schema("classification", (9,), 3))
    assert path.read_bytes() == before
    assert [entry.name for entry in tmp_path.iterdir()] == ["model.safetensors"]


def test_training_data_is_found_via_the_run_directory(tmp_path: Path) -> None:
    csv = tmp_path / "mine.csv"
    csv.write_text(iris_text())
    data = load_dataset(DataConfig(path=csv))
    model = network(data.schema)
    recipe = json.dumps({"data": {"source": "csv"}})
    path = tmp_path / "model.safetensors"
    write_model(path, model.initial_weights(3), model, data.schema, recipe)
    with pytest.raises(DataError, match="no valid data section: pass DATA"):
        _load_recipe_dataset(nodes.load(path), None)
    settings = {"data": {"path": str(csv), "root": None}}
    (tmp_path / "result.json").write_text(json.dumps({"settings": settings}))
    assert len(_load_recipe_dataset(nodes.load(path), None).test.features()) == 12
    (tmp_path / "result.json").write_text("[" * 10_000)
    with pytest.raises(DataError, match="pass DATA"):
        _load_recipe_dataset(nodes.load(path), None)
