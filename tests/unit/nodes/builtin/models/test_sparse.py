"""Models with sparse tables: gradients, agreement across devices, model files, and refusals."""

import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

import paramserver
from nodes.builtin.data import Schema
from nodes.builtin.data.encoded import IdBatch
from nodes.builtin.data.schema import IdSchema
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.learner import Learner
from nodes.builtin.learning.sparse_compute import SparseModelCompute
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.file import write_model
from nodes.builtin.models.forward import EngineForward
from nodes.builtin.models.layer_config import SPARSE_TYPES
from nodes.builtin.models.row_buffers import SparseInput
from nodes.builtin.recipe.config import Recipe
from nodes.cli.describe import summary
from nodes.errors import ModelError
from paramserver.base.arrays import Floats
from paramserver.checkpoint.rows import add_rows
from paramserver.config.error_messages import format_first_error
from paramserver.config.spec.rows import Ids, RowsSpec, coalesce, initial_rows, keys_of
from paramserver.errors import UserError
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from paramserver_kernels.reference.float64 import Float64Engine
from tests.harness.devices import ENGINES, without_inline_queue
from tests.harness.sparse_models import deepfm, planted_dataset

FM = {"type": "factorization_machine", "rank": 2}
BAG = {"type": "embedding_bag", "units": 3}
MODELS: dict[str, tuple[list[dict[str, Any]], int, int]] = {
    "logistic": ([{"type": "sparse_linear"}], 0, 2),
    "multinomial with features": ([{"type": "sparse_linear"}], 2, 3),
    "factorization machine": ([FM], 0, 3),
    "bag": ([BAG | {"pooling": "mean", "activation": "tanh"}, {}], 0, 3),
    "sequence": (
        [{"type": "sparse_embedding", "units": 2, "length": 4}, {"type": "gru", "units": 2}, {}],
        0,
        2,
    ),
    "deepfm": (deepfm(2), 0, 2),
    "deepfm with features": (deepfm(3, rank=6), 2, 3),
}
"""The layers, the number of dense features and the number of classes."""


@pytest.fixture(scope="module", params=ENGINES)
def device(request: pytest.FixtureRequest) -> Iterator[Engine]:
    # With one queue, these models reuse the kernels that tests/device has compiled.
    with without_inline_queue():
        engine = open_engine(request.param)
    yield engine
    engine.close()


def build(layers: list[dict[str, Any]], features: int = 0, classes: int = 2) -> Model:
    config = ModelConfig.model_validate({"layers": layers})
    return Model(config, (features,), classes, ids=IdSchema(3))


def minibatch(
    model: Model, rng: np.random.Generator, examples: int, most: int = 6
) -> tuple[Floats, np.ndarray, SparseInput]:
    """Return examples with fewer than ``most`` ids each, and random rows."""
    indptr = np.concatenate([[0], rng.integers(most, size=examples).cumsum()])
    ids = rng.integers(-most, most, indptr[-1]) << 55
    batch = IdBatch.of(indptr, ids, rng.normal(size=len(ids)))
    rows = {
        name: rng.uniform(-0.5, 0.5, (len(batch.ids), spec.dim)).astype(np.float32)
        for name, spec in model.sparse_tables.items()
    }
    x = rng.standard_normal((examples, model.inputs), np.float32)
    return x, rng.integers(model.outputs, size=examples, dtype=np.int32), SparseInput(batch, rows)


def test_models_cover_every_sparse_layer() -> None:
    assert {layer.get("type") for layers, *_ in MODELS.values() for layer in layers} >= SPARSE_TYPES


@pytest.mark.parametrize("name", MODELS)
def test_gradients_match_finite_differences(name: str) -> None:
    model = build(*MODELS[name])
    learner = Learner(Float64Engine(), model, 5)
    weights = model.initial_weights(1).astype(float)
    x, y, sparse = minibatch(model, np.random.default_rng(1), 5)
    dense = np.empty_like(weights)
    result = learner.gradient(weights, x, y, dense, sparse=sparse)
    assert result.rows.keys() == model.sparse_tables.keys()
    pairs = [(weights, dense), *((sparse.rows[t], one.values) for t, one in result.rows.items())]
    for values, gradient in pairs:
        expected = np.empty(values.shape)
        for index in np.ndindex(values.shape):
            original = values[index]
            points = []
            for step in (1e-4, -1e-4):
                values[index] = original + step  # rounded, in a row
                loss = learner.evaluate(weights, x, y, sparse=sparse).sums["loss"]
                points.append((loss, float(values[index])))
            values[index] = original
            rise, run = np.subtract(*points)
            expected[index] = rise / run
        assert expected.any()
        np.testing.assert_allclose(gradient, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", [name for name in MODELS if name != "sequence"])
def test_device_matches_float64_while_minibatches_grow_and_shrink(
    name: str, device: Engine
) -> None:
    model = build(*MODELS[name])
    rng = np.random.default_rng(2)
    ours = Learner(device, model, 8)
    exact = Learner(Float64Engine(), model, 8)
    weights = model.initial_weights(1)
    actual = np.empty_like(weights)
    expected = np.empty(model.size)
    for examples, most in ((8, 1), (8, 3), (8, 20), (8, 4), (30, 9), (8, 1)):
        x, y, sparse = minibatch(model, rng, examples, most)
        result = ours.gradient(weights, x, y, actual, sparse=sparse)
        reference = exact.gradient(weights.astype(float), x, y, expected, sparse=sparse)
        assert result.finite
        assert result.sums["loss"] == pytest.approx(reference.sums["loss"], rel=1e-5)
        np.testing.assert_allclose(actual, expected, 1e-4, 1e-4)
        for table, (ids, values) in result.rows.items():
            assert ids is sparse.batch.ids
            np.testing.assert_allclose(values, reference.rows[table].values, 1e-4, 1e-4)


def test_overflow_in_only_a_row_gradient_is_reported() -> None:
    config = ModelConfig.model_validate(
        {"layers": [{"type": "sparse_linear"}], "loss": "mean_squared_error"}
    )
    model = Model(config, (0,), 1, ids=IdSchema())
    batch = IdBatch.of(np.array([0, 1]), np.array([7]), np.array([1e38]))
    sparse = SparseInput(batch, {"0": np.zeros((1, 1), np.float32)})
    out = np.empty(1, np.float32)
    x = np.zeros((1, 0), np.float32)
    y = np.full((1, 1), 100, np.float32)
    learner = Learner(open_engine("numpy"), model, 1)
    with np.errstate(over="ignore"):
        result = learner.gradient(model.initial_weights(0), x, y, out, sparse=sparse)
    assert np.isfinite([result.sums["loss"], *out]).all()
    assert not result.finite


def test_each_layer_has_its_own_table() -> None:
    settings = {"optimizer": {"name": "ftrl", "l1": 0.5}, "admit_after": 3, "expire_after": 9}
    layers = deepfm(2)
    layers[1] |= settings
    specs = build(layers).row_specs(1)
    assert specs["fm"] == RowsSpec(dim=1, init_scale=0, seed=specs["fm"].seed, **settings)  # type: ignore[arg-type]
    assert specs["fields"] == RowsSpec(dim=4, seed=specs["fields"].seed)
    assert (
        len({spec.seed for seed in (1, 2) for spec in build(layers).row_specs(seed).values()}) == 4
    )


def test_frozen_layer_gets_no_gradient_and_no_new_values(rng: np.random.Generator) -> None:
    model = build([BAG | {"frozen": True, "expire_after": 2}, {}])
    assert (model.sparse_tables["0"].init_scale, model.sparse_tables["0"].expire_after) == (0, None)
    x, y, sparse = minibatch(model, rng, 4)
    weights = model.initial_weights(0)
    learner = Learner(open_engine("numpy"), model, 4)
    assert not learner.gradient(weights, x, y, np.empty_like(weights), sparse=sparse).rows


class InitialRows:
    """A `RowReader` of tables that were never updated."""

    def __init__(self, model: Model) -> None:
        self.specs = model.row_specs(0)
        self.requests = list[Ids]()

    def read(self, table: str, ids: Ids) -> Floats:
        self.requests.append(ids)
        return initial_rows(self.specs[table], keys_of(ids))


def test_accumulation_reads_the_announced_rows_once_and_keeps_the_gradient() -> None:
    dataset = planted_dataset(100, 10)
    results = []
    model = Model.for_dataset(ModelConfig.model_validate({"layers": [FM]}), dataset)
    for steps in (1, 3):
        compute = SparseModelCompute(
            open_engine("numpy"), model, dataset, seed=1, max_batch=50, gradient_chunks=steps
        )
        reader = InitialRows(model)
        weights = model.initial_weights(0)
        out = np.empty(1, np.float32)
        compute.use_rows(reader)
        announced = compute.row_ids("train", 2, 30, 80)["0"]
        results.append(coalesce(*compute.gradient(weights, 2, 30, 80, out).rows["0"]))
        assert (
            compute.row_ids("train", 2, 80, 80) == compute.gradient(None, 2, 80, 80, out).rows == {}
        )
        assert [ids is announced for ids in reader.requests] == [True]
    np.testing.assert_array_equal(results[0].keys, results[1].keys)
    np.testing.assert_allclose(results[0].values, results[1].values, 1e-4, 1e-6)


def test_saved_model_maps_its_rows(
    tmp_path: Path, device: Engine, capsys: pytest.CaptureFixture[str]
) -> None:
    model = build(deepfm(2))
    file = tmp_path / "model.safetensors"
    x, y, sparse = minibatch(model, np.random.default_rng(3), 1100)  # more than one batch
    weights = model.initial_weights(0)
    known = sparse.batch.ids[1:]
    write_model(file, weights, model, Schema("classification", (0,), 2, ids=IdSchema(3)), "")
    with pytest.raises(ModelError, match=r"widths \{\}"):
        paramserver.load(file)
    add_rows(file, {name: coalesce(known, rows[1:]) for name, rows in sparse.rows.items()})
    for rows in sparse.rows.values():
        rows[0] = 0  # the id without a row
    expected = np.empty((len(x), 2), np.float32)
    Learner(Float64Engine(), model, len(x)).evaluate(weights, x, y, expected, sparse=sparse)

    summary(str(file))
    shown = " ".join(capsys.readouterr().out.split())
    assert "fm factorization_machine ids 2 11 rows of 1 + 1" in shown
    assert shown.endswith("93 trainable parameters, and 22 rows with 55 weights")
    with pytest.raises(ModelError, match="no pipeline for its ids"):
        paramserver.export_onnx(file, tmp_path / "model.onnx")
    trained = paramserver.load(file)
    file.unlink()
    assert repr(trained).endswith("ids, 2 classes, 22 rows, 93 dense parameters>")
    on_device = EngineForward(device, trained.model, trained.weights, trained.rows)
    copy = pickle.loads(pickle.dumps(trained))
    for one, forward in ((trained, None), (trained, on_device), (copy, None)):
        actual = one.run_preprocessed(x, forward, ids=sparse.batch)
        np.testing.assert_allclose(actual, expected, 1e-5, 1e-5)


@pytest.mark.parametrize(
    ("layers", "features", "ids", "message"),
    [
        ([FM], 2, None, "layers.0: factorization_machine reads ids, but the data has none"),
        ([{}], 2, IdSchema(), "no layer reads the data's ids"),
        ([{}], 0, IdSchema(), "layers.0: the data has only ids, which dense cannot read"),
        ([BAG, {}], 2, IdSchema(), "no layer reads the data's 2 dense features"),
        ([BAG], 0, IdSchema(), "needs a trainable dense weight"),
        (deepfm(3), 0, IdSchema(), r"layers.0 \(fields\): length: missing"),
        (deepfm(3), 0, IdSchema(2), "set its units to a multiple of 3"),
        ([BAG | {"units": 70_000}, {}], 0, IdSchema(), "more than 65,536"),
    ],
)
def test_model_that_does_not_fit_the_data_is_refused(
    layers: list[dict[str, Any]], features: int, ids: IdSchema | None, message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        Model(ModelConfig.model_validate({"layers": layers}), (features,), 3, ids=ids)


@pytest.mark.parametrize(
    ("layer", "keys", "message"),
    [
        (FM, {"mode": "delta"}, 'mode: sparse layers require "gradient", in BSP, SSP or ASP'),
        (FM, {"train": {"local_steps": 10}}, "train.local_steps: a model with sparse layers"),
        (FM, {"mode": "sandblaster"}, "train.solver: cannot be combined with sparse layers"),
        (FM, {"pretrain": {"method": "rbm"}}, "pretrain.method: cannot be combined with sparse"),
        (FM | {"frozen": True}, {}, "model.layers.0.frozen: requires model.weights"),
        (FM | {"admit_after": 0}, {}, "model.layers.0.admit_after: must be"),
        (FM | {"optimizer": {"l1": 1}}, {}, "model.layers.0.optimizer: adagrad does not use l1"),
        (FM | {"optimizer": {"nam": "sgd"}}, {}, "model.layers.0.optimizer.nam: unknown key"),
        (FM | {"inputs": ["input"]}, {}, "model.layers.0.rank: cannot be combined with inputs"),
        (BAG | {"inputs": ["input"]}, {}, "model.layers.0.inputs: not valid for embedding_bag"),
        ({"type": "block", "layers": [BAG]}, {}, "model.layers.0.layers.0.type: embedding_bag can"),
    ],
)
def test_invalid_recipe_is_refused(
    layer: dict[str, Any], keys: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValidationError) as error:
        Recipe.model_validate({"model": {"layers": [layer]}, "data": {"source": "iris"}, **keys})
    assert format_first_error(error.value, Recipe).startswith(message)


def test_too_many_slices_for_wide_rows_are_refused_in_one_line() -> None:
    layers = [{"type": "embedding_bag", "units": 16384}, {}]
    sections = {"model": {"layers": layers}, "train": {"row_slices": 4096}}
    recipe = Recipe.model_validate({"data": {"source": "iris"}, **sections})
    with pytest.raises(UserError, match="row_slices: 4,096 are too many"):
        RecipeTask(recipe, planted_dataset(64, held_out=8)).spec("run", 1, None)
