"""Every layer type: shapes, gradients against finite differences, and agreement across devices."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

import nodes
from nodes.builtin.data import Dataset, Schema
from nodes.builtin.data.arrays.assemble import from_arrays
from nodes.builtin.data.pipeline.scaling import TargetScale, Transform
from nodes.builtin.learning.learner import Learner
from nodes.builtin.learning.options import BatchPosition
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.forward import EngineForward, HostForward
from nodes.builtin.models.layer_config import LAYER_KEYS, SPARSE_TYPES
from nodes.errors import ModelError
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from tests.harness.devices import ENGINES, without_inline_queue
from tests.harness.float64_engine import float64_learner

ROWS = 3
PLACE = BatchPosition(7, 2, 30)
SEQUENCE: tuple[dict[str, Any], ...] = (
    {"type": "reshape", "shape": [4, 6], "name": "steps"},
    {"type": "dense", "units": 8, "activation": "gelu", "time_distributed": True},
)
"""A sequence of four time steps with eight features."""
PLANES: tuple[dict[str, Any], ...] = (
    {"type": "reshape", "shape": [2, 3, 4]},
    {"type": "conv2d", "filters": 4, "kernel_size": 2, "activation": "identity"},
)

MODELS: dict[str, list[dict[str, Any]]] = {
    "stack": [{"units": 5, "activation": "tanh"}, {"units": 4, "activation": "gelu"}],
    "max_norm": [{"units": 5, "activation": "tanh", "max_norm": 0.6}, {"units": 4, "max_norm": 9}],
    "convolution 1-D": [
        {"type": "reshape", "shape": [2, 12]},
        {"type": "conv1d", "filters": 3, "kernel_size": 3, "padding": 1, "activation": "tanh"},
        {"type": "max_pool1d", "kernel_size": 2},
        {"type": "conv1d", "filters": 3, "kernel_size": 2, "activation": "softplus"},
        {"type": "avg_pool1d", "kernel_size": 2},
        {"type": "global_avg_pool1d"},
    ],
    "global 1-D": [
        {"type": "reshape", "shape": [2, 12]},
        {"type": "conv1d", "filters": 3, "kernel_size": 3, "activation": "sigmoid"},
        {"type": "global_max_pool1d"},
    ],
    "convolution 2-D": [
        *PLANES,
        {"type": "batch_norm", "activation": "tanh"},
        {"type": "max_pool2d", "kernel_size": 2, "stride": 1},
        {"type": "global_avg_pool2d"},
    ],
    "pooling 2-D": [
        *PLANES,
        {"type": "avg_pool2d", "kernel_size": 2, "stride": 1, "padding": 1},
        {"type": "global_max_pool2d"},
    ],
    "batch_norm": [{"units": 5, "activation": "identity"}, {"type": "batch_norm"}],
    "dropout": [{"units": 9, "activation": "tanh"}, {"type": "dropout", "rate": 0.4}],
    "transformer": [
        *SEQUENCE,
        {"type": "position_embedding"},
        {
            "type": "block",
            "repeat": 2,
            "layers": [
                {"type": "layer_norm"},
                {"type": "self_attention", "num_heads": 2, "causal": True},
                {"type": "add", "name": "attended", "inputs": ["input", "1"]},
                {"type": "layer_norm"},
                {"units": 6, "activation": "gelu", "time_distributed": True},
                {"units": 8, "activation": "identity", "time_distributed": True},
                {"type": "add", "inputs": ["attended", "5"]},
            ],
        },
    ],
    "lstm": [
        *SEQUENCE,
        {"type": "lstm", "units": 5},
        {"type": "lstm", "units": 4, "return_sequences": False},
    ],
    "masked": [
        *SEQUENCE,
        {"type": "slice", "start": 0, "stop": 1, "inputs": ["steps"]},
        {"type": "slice", "axis": 1, "start": 1, "stop": 5, "name": "mask"},
        {"type": "lstm", "units": 4, "inputs": ["1", "mask"], "name": "read"},
        {"type": "self_attention", "num_heads": 2, "inputs": ["read", "mask"]},
    ],
    "merging": [
        {"units": 6, "activation": "tanh", "name": "a"},
        {"units": 6, "activation": "sigmoid", "name": "b", "inputs": ["input"]},
        {"type": "multiply", "inputs": ["a", "b"], "name": "product"},
        {"type": "average", "inputs": ["a", "b", "product"], "name": "mean"},
        {"type": "max", "inputs": ["mean", "b"], "activation": "tanh"},
        {"type": "concatenate", "inputs": ["4", "a", "a"]},
    ],
    "shapes": [
        {"units": 6, "activation": "tanh", "name": "a"},
        {"type": "scale", "factor": 0.5},
        {"type": "shift", "offset": 0.25},
        {"type": "stack", "inputs": ["2", "a"]},
        {"type": "transpose"},
        {"type": "activation", "activation": "elu", "name": "both"},
        {"type": "transpose"},
        {"type": "unstack", "index": 1, "name": "second"},
        {"type": "flatten", "inputs": ["both"]},
        {"type": "concatenate", "inputs": ["8", "second"]},
    ],
    "distances": [
        {"units": 6, "activation": "tanh", "name": "a"},
        {"type": "l2_norm", "name": "unit"},
        {"units": 6, "activation": "identity", "name": "b", "inputs": ["input"]},
        {"type": "distance", "inputs": ["unit", "b"], "name": "far"},
        {"type": "concatenate", "inputs": ["far", "unit"]},
    ],
    "same padding": [
        *PLANES,
        {"type": "upsample", "factors": [1, 3, 2]},
        {
            "type": "conv2d",
            "filters": 2,
            "kernel_size": [3, 2],
            "stride": 2,
            "padding": "same",
            "activation": "tanh",
            "bias": False,
        },
        {"type": "max_pool2d", "kernel_size": 2, "padding": "same"},
        {"type": "avg_pool2d", "kernel_size": 2, "stride": 1, "padding": "same"},
    ],
    "groups": [
        *PLANES,
        {"type": "pad", "widths": [0, [1, 2], [0, 18]]},
        {
            "type": "conv2d",
            "filters": 8,
            "groups": 4,
            "kernel_size": 3,
            "padding": 1,
            "activation": "silu",
        },
        {
            "type": "conv2d",
            "filters": 6,
            "groups": 2,
            "kernel_size": 2,
            "stride": [1, 3],
            "dilation": 2,
            "padding": "same",
            "activation": "tanh",
        },
        {"type": "reshape", "shape": [6, 35]},
        {
            "type": "conv1d",
            "filters": 6,
            "groups": 6,
            "kernel_size": 4,
            "stride": 2,
            "activation": "mish",
        },
    ],
    "rearranging": [
        *PLANES,
        {"type": "transpose", "axes": [1, 2, 0]},
        {"type": "flip", "axis": 1},
        {"type": "transpose", "axes": [1, 0, 2], "name": "planes"},
        {"type": "global_avg_pool2d", "name": "means"},
        {"type": "multiply", "inputs": ["planes", "means"]},
        {"type": "prelu", "shared_axes": [0, 2]},
    ],
    "nonlinearities": [
        {"units": 19, "activation": "selu"},
        *({"units": 19, "activation": name} for name in ("softsign", "gelu_tanh", "hard_swish")),
        {"type": "scale", "factor": 9.0},
        {"type": "activation", "activation": "elu", "alpha": 0.7},
        {"type": "activation", "activation": "relu", "alpha": 0.3, "max_value": 1.5},
        {"units": 19, "activation": "relu6"},
        {"units": 19, "activation": "hard_sigmoid"},
        {"units": 5, "activation": "exponential", "bias": False},
        {"units": 5, "activation": "softmax"},
    ],
    "normalization options": [
        *SEQUENCE,
        {"type": "batch_norm", "axis": 1, "scale": False},
        {"type": "batch_norm", "axis": 0, "bias": False, "activation": "tanh"},
        {"type": "layer_norm", "bias": False, "scale": False},
    ],
    "frozen batch_norm": [*PLANES, {"type": "batch_norm", "frozen": True}],
    "spatial dropout": [*PLANES, {"type": "dropout", "rate": 0.4, "shared_axes": [1, 2]}],
    "gru and rnn": [
        *SEQUENCE,
        {"type": "gru", "units": 5, "bidirectional": True},
        {"type": "rnn", "units": 4, "reverse": True},
        {"type": "gru", "units": 3, "return_sequences": False, "reverse": True, "bias": False},
    ],
    "masked cells": [
        {"type": "reshape", "shape": [12, 2]},
        {"type": "slice", "start": 0, "stop": 3, "name": "pairs"},
        {"type": "mask", "value": 1.0, "name": "mask"},
        {
            "type": "gru",
            "units": 3,
            "inputs": ["pairs", "mask"],
            "reset_after": False,
            "recurrent_activation": "hard_sigmoid",
            "alpha": 0.9,
        },
        {
            "type": "gru",
            "units": 3,
            "inputs": ["3", "mask"],
            "activation": "softplus",
            "reverse": True,
        },
        {"type": "rnn", "units": 3, "inputs": ["4", "mask"], "activation": "elu"},
        {
            "type": "lstm",
            "units": 3,
            "inputs": ["5", "mask"],
            "activation": "elu",
            "recurrent_activation": "hard_sigmoid",
            "alpha": 0.9,
            "bidirectional": True,
        },
    ],
    "time distributed": [
        {"type": "reshape", "shape": [2, 1, 3, 4]},
        {
            "type": "block",
            "time_distributed": True,
            "layers": [
                {"type": "conv2d", "filters": 3, "kernel_size": 2, "activation": "tanh"},
                {"type": "batch_norm"},
                {"type": "dropout", "rate": 0.3},
                {"units": 4, "activation": "silu"},
            ],
        },
        {"type": "rnn", "units": 3},
    ],
}


@pytest.fixture
def rng() -> np.random.Generator:
    """A fixed seed: a rare sample lies on a kink, or is too ill-conditioned for float32."""
    return np.random.default_rng(0)


def build_model(layers: list[dict[str, Any]], **keys: object) -> Model:
    return Model(ModelConfig.model_validate({"layers": [*layers, {}], **keys}), (24,), 3)


def minibatch(rng: np.random.Generator) -> tuple[Any, Any]:
    x = rng.standard_normal((ROWS, 24)).astype(np.float32)
    x[:, :6] = [1, 1, 0, 1, 0, 1]  # a mask in one of the models
    return x, rng.integers(0, 3, ROWS).astype(np.int32)


def random_weights(model: Model, rng: np.random.Generator) -> np.ndarray:
    noise = rng.standard_normal(model.size).astype(np.float32) * 0.1
    noise[model.size - model.state :] = 0
    return model.initial_weights(1) + noise


def test_models_cover_every_layer_type() -> None:
    def types(layers: list[dict[str, Any]]) -> Iterator[str]:
        for layer in layers:
            yield layer.get("type", "dense")
            yield from types(layer.get("layers", []))

    actual = {one for layers in MODELS.values() for one in types(layers)}
    assert actual == LAYER_KEYS.keys() - {"embedding"} - SPARSE_TYPES  # they have their own tests


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("samples", [10, pytest.param(50, marks=pytest.mark.long)])
def test_gradient_matches_finite_differences(
    name: str, samples: int, rng: np.random.Generator
) -> None:
    model = build_model(MODELS[name])
    learner = float64_learner(model, ROWS)
    x, y = minibatch(rng)
    weights = random_weights(model, rng).astype(np.float64)
    gradient = np.empty(model.size)
    other = np.empty(model.size)
    learner.gradient(weights, x, y, gradient, PLACE)
    trainable = model.size - model.state
    for index in rng.choice(trainable, min(trainable, samples), replace=False):
        losses = []
        for sign in (1, -1):
            perturbed = weights.copy()
            perturbed[index] += sign * 1e-6
            losses.append(learner.gradient(perturbed, x, y, other, PLACE).sums["loss"])
        slope = (losses[0] - losses[1]) / 2e-6
        assert gradient[index] == pytest.approx(slope, abs=1e-6 * np.abs(gradient).max())


@pytest.fixture(params=ENGINES, scope="module")
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    # With one queue, these models reuse the kernels that tests/device has compiled.
    with without_inline_queue():
        opened = open_engine(request.param)
    yield opened
    opened.close()


@pytest.mark.parametrize("name", MODELS)
def test_every_device_matches_float64(name: str, engine: Engine, rng: np.random.Generator) -> None:
    model = build_model(MODELS[name])
    x, y = minibatch(rng)
    weights = random_weights(model, rng)
    reference = np.empty(model.size)
    actual = np.empty(model.size, np.float32)
    exact = float64_learner(model, ROWS)
    expected = exact.gradient(weights.astype(np.float64), x, y, reference, PLACE)
    learner = Learner(engine, model, ROWS)
    before = engine.waits
    result = learner.gradient(weights, x, y, actual, PLACE)
    assert engine.waits == before + 1
    np.testing.assert_allclose(actual, reference, atol=1e-5 * np.abs(reference).max())
    assert result.sums["loss"] == pytest.approx(expected.sums["loss"], rel=1e-5)
    again = np.empty_like(actual)
    learner.gradient(None, x, y, again, PLACE)
    np.testing.assert_array_equal(actual, again)
    np.testing.assert_allclose(
        EngineForward(engine, model, weights)(x), HostForward(model, weights)(x), atol=1e-5
    )


NOT_IN_PYTORCH = {
    *("max_norm", "masked", "masked cells", "dropout", "spatial dropout", "time distributed"),
    "frozen batch_norm",
}


@pytest.mark.parametrize("name", sorted(MODELS.keys() - NOT_IN_PYTORCH))
@pytest.mark.integration
def test_gradients_match_pytorch(name: str, rng: np.random.Generator) -> None:
    reference = pytest.importorskip("tests.harness.torch_reference")
    model = build_model(MODELS[name])
    x, y = minibatch(rng)
    weights = random_weights(model, rng)
    actual = np.empty(model.size)
    float64_learner(model, ROWS).gradient(weights.astype(np.float64), x, y, actual, PLACE)
    learned = slice(model.size - model.state)
    expected = reference.torch_gradient(model, weights, x, y)
    np.testing.assert_allclose(
        actual[learned], expected[learned], atol=1e-5 * np.abs(expected).max()
    )


def test_embedding_gradient(rng: np.random.Generator) -> None:
    layers = [{"type": "embedding", "units": 4}, {"type": "lstm", "units": 5}]
    config = {"layers": [*layers, {"time_distributed": True}]}
    model = Model(ModelConfig.model_validate(config), (6,), 7, positions=6)
    assert [layer.outputs for layer in model.layers] == [(6, 4), (6, 5), (6, 7)]
    x = rng.integers(0, 6, (ROWS, 6))  # the last row of the table is unused
    weights = model.initial_weights(1).astype(np.float64)
    gradient = np.empty(model.size)
    learner = float64_learner(model, ROWS)
    labels = rng.integers(0, 7, (ROWS, 6)).astype(np.int32)
    result = learner.gradient(weights, x.astype(np.float32), labels, gradient)
    table = gradient[:28].reshape(7, 4)
    assert (np.abs(table).sum(axis=1) > 0).tolist() == np.isin(range(7), x).tolist()
    perturbed = weights.copy()
    perturbed[4 * x[1, 0]] += 1e-6
    slope = (
        learner.evaluate(perturbed, x.astype(np.float32), labels).sums["loss"] - result.sums["loss"]
    ) / 1e-6
    assert table[x[1, 0], 0] == pytest.approx(slope, abs=1e-5)


def test_frozen_layer_is_packed_last_and_has_zero_gradient() -> None:
    model = build_model([{"units": 5, "frozen": True}, {"units": 4}])
    assert [tensor.name for tensor in model.layout] == [
        *("layers.1.weight", "layers.1.bias", "layers.2.weight", "layers.2.bias"),
        *("layers.0.weight", "layers.0.bias"),
    ]
    assert model.state == 24 * 5 + 5
    gradient = np.ones(model.size)
    x = np.ones((2, 24), np.float32)
    weights = model.initial_weights(1).astype(np.float64)
    float64_learner(model, 2).gradient(weights, x, np.array([0, 2], np.int32), gradient)
    assert not gradient[-model.state :].any()
    assert gradient[: -model.state].any()


def test_batch_norm_updates_running_statistics(rng: np.random.Generator) -> None:
    model = build_model(
        [{"units": 5, "activation": "identity"}, {"type": "batch_norm", "decay": 0.75}]
    )
    weights = model.initial_weights(1).astype(np.float64)
    gradient = np.empty(model.size)
    x, y = minibatch(rng)
    float64_learner(model, ROWS).gradient(weights, x, y, gradient)
    inputs = x @ weights[: 24 * 5].reshape(24, 5)
    mean, variance = (weights - gradient / ROWS)[-model.state :].reshape(2, 5)
    np.testing.assert_allclose(
        mean, inputs.mean(axis=0), atol=1e-6
    )  # the initial values are forgotten
    np.testing.assert_allclose(variance, inputs.var(axis=0, ddof=1), rtol=1e-4)

    weights[-model.state :] = 2
    float64_learner(model, ROWS).gradient(weights, x, y, gradient)
    mean, variance = (weights - gradient / ROWS)[-model.state :].reshape(2, 5)
    np.testing.assert_allclose(mean, 1.5 + 0.25 * inputs.mean(axis=0), atol=1e-6)
    np.testing.assert_allclose(variance, 1.5 + 0.25 * inputs.var(axis=0, ddof=1), rtol=1e-4)


def test_multiple_inputs_and_outputs() -> None:
    config = ModelConfig.model_validate(
        {
            "inputs": {"left": [2, 3], "right": [4]},
            "layers": [
                {"name": "a", "units": 3, "inputs": ["left"]},
                {"name": "b", "units": 2, "inputs": ["right"]},
                {"name": "price", "units": 1, "inputs": ["a"]},
                {"type": "concatenate", "name": "both", "inputs": ["a", "b"]},
                {"name": "sold", "units": 2, "inputs": ["both"]},
            ],
            "outputs": [
                {"layer": "price", "loss": "mean_squared_error"},
                {"layer": "sold", "loss": "binary_cross_entropy", "weight": 0.5},
            ],
        }
    )
    model = Model(config, (10,), 3)
    weights = model.initial_weights(1).astype(np.float64)
    learner = float64_learner(model, 2)
    gradient = np.empty(model.size)
    x = np.arange(20, dtype=np.float32).reshape(2, 10) / 10
    targets = np.array([[0.5, 1, 0], [2, 0, 0]], np.float32)
    result = learner.gradient(weights, x, targets, gradient)
    outputs = HostForward(model, weights.astype(np.float32))(x)
    price = np.square(outputs[:, 0] - targets[:, 0]).sum()
    sold = (np.logaddexp(0, outputs[:, 1:]) - outputs[:, 1:] * targets[:, 1:]).mean(axis=1).sum()
    assert result.sums["loss"] == pytest.approx(price + 0.5 * sold, rel=1e-5)
    assert gradient.any()


@pytest.mark.parametrize(
    ("layers", "message"),
    [
        (
            [{"units": 3, "name": "a"}, {"inputs": ["b"]}],
            r"layers\.1: input 'b' is not an earlier layer \(available: input, a\)",
        ),
        ([{"units": 3, "name": "a"}, {"inputs": ["input"]}], "a is not connected to any output"),
        (
            [{"units": 3, "name": "a"}, {"units": 3, "name": "a"}, {}],
            r"layers\.1 \(a\): another layer",
        ),
        (
            [{"units": 3}, {"type": "add", "inputs": ["0", "input"]}, {}],
            r"equal shape.*\[3\], \[24\]",
        ),
        (
            [{"type": "lstm", "units": 3}, {}],
            r"lstm expects a sequence \[steps, features\].*\[24\]",
        ),
        (
            [{"type": "reshape", "shape": [5, 5]}, {}],
            r"cannot reshape \[24\] to \[5, 5\]",
        ),
        (
            [{"type": "reshape", "shape": [4, 6]}, {"type": "self_attention", "num_heads": 4}, {}],
            "num_heads: 4 does not divide the 6 input features",
        ),
        ([{"type": "pad", "widths": [1, 1]}], r"one entry for each axis of \[24\]"),
        ([{"type": "flip", "axis": 1}], "has no such axis"),
        ([*PLANES, {"type": "transpose", "axes": [0, 1, 1]}], "not an order of the axes"),
        ([*PLANES, {"type": "conv2d", "filters": 6, "kernel_size": 1, "groups": 3}], "not divide"),
        ([{"type": "block", "layers": [{"units": 3}]}], "has an activation, but the loss"),
        ([{"type": "block", "layers": [{}]}, {}], r"layers\.0\.layers\.0: units: missing"),
        (
            [
                {
                    "type": "block",
                    "repeat": 1000,
                    "layers": [{"type": "block", "repeat": 1000, "layers": [{"type": "flatten"}]}],
                },
                {},
            ],
            "more than 4,096 layers",
        ),
    ],
)
def test_graph_errors_name_the_layer(layers: list[dict[str, Any]], message: str) -> None:
    with pytest.raises(ModelError, match=message):
        Model(ModelConfig.model_validate({"layers": layers}), (24,), 3)


@pytest.mark.parametrize(
    "layer", [{"units": 3, "frozen": True}, {"type": "slice", "start": 0, "stop": 3}]
)
def test_a_model_without_trainable_weights_is_valid_but_cannot_be_trained(
    layer: dict[str, Any],
) -> None:
    config = ModelConfig.model_validate({"layers": [layer]})
    Model(config, (24,), 3)
    rows = np.zeros((3, 24), np.float32), np.arange(3, dtype=np.int32)
    dataset = from_arrays("rows", Schema("classification", (24,), 3), train=rows)
    with pytest.raises(ModelError, match="no trainable layer"):
        Model.for_dataset(config, dataset)


def test_python_api_matches_recipe_keys() -> None:
    layers = (nodes.Layer(units=64), nodes.Layer("dropout", rate=0.2), nodes.Layer())
    written = {"layers": [{"units": 64}, {"type": "dropout", "rate": 0.2}, {}]}
    assert (
        nodes.Sequential(*layers).model_dump() == ModelConfig.model_validate(written).model_dump()
    )
    with pytest.raises(ModelError, match="layer dropout: rate: missing"):
        nodes.Layer("dropout")
    with pytest.raises(ModelError, match=r"model\.layers\.0\.units: missing"):
        nodes.Sequential(nodes.Layer(), nodes.Layer())
    with pytest.raises(ModelError, match=r"layers\.1\.inputs: not allowed in Sequential"):
        nodes.Sequential(nodes.Layer(units=3), nodes.Layer(inputs=["0"]))


def test_outputs_must_be_distinct_existing_layers() -> None:
    layers = [{"units": 2, "name": "a"}, {"units": 1, "name": "b", "inputs": ["a"]}]
    with pytest.raises(ValidationError, match=r"'c' .*a, b"):
        ModelConfig.model_validate({"layers": layers, "outputs": [{"layer": "c"}]})
    twice = {"layers": [{"units": 1, "name": "a"}], "outputs": [{"layer": "a"}, {"layer": "a"}]}
    with pytest.raises(ModelError, match="two outputs use the same layer"):
        Model(ModelConfig.model_validate(twice), (24,), 2)


def test_binary_cross_entropy_requires_unscaled_targets(rng: np.random.Generator) -> None:
    x = rng.standard_normal((40, 3)).astype(np.float32)
    y = np.arange(40, dtype=np.float32) % 2
    schema = Schema("regression", (3,), 1, target=TargetScale((0.5,), (0.5,)))
    config = ModelConfig.model_validate({"layers": [{}], "loss": "binary_cross_entropy"})

    def data(schema: Schema, y: Any) -> Dataset:
        return from_arrays("rows", schema, train=(x, y))

    with pytest.raises(ModelError, match=r"data\.standardize_target = false"):
        Model.for_dataset(config, data(schema, y[:, None]))
    plain = replace(schema, target=None)
    with pytest.raises(ModelError, match=r"in \[0, 1\], but found 2"):
        Model.for_dataset(config, data(plain, 2 * y[:, None]))
    model = Model.for_dataset(config, data(plain, y[:, None]))
    np.testing.assert_allclose(model.predictions(np.array([[0.0], [-800.0]])), [[0.5], [0.0]])


def test_embedding_ids_must_be_in_vocabulary(rng: np.random.Generator) -> None:
    layers = [{"type": "embedding", "units": 2, "vocab_size": 5}, {}]
    config = ModelConfig.model_validate({"layers": layers})
    x = rng.integers(0, 6, (40, 3)).astype(np.float32)
    y = np.zeros(40, np.int32)
    x[0] = 5
    data = from_arrays("rows", Schema("classification", (3,), 2), train=(x, y))
    with pytest.raises(ModelError, match=r"0 to 4.*data\.standardize"):
        Model.for_dataset(config, data)


def test_standardized_masks_and_ids_are_rejected(rng: np.random.Generator) -> None:
    x = rng.integers(0, 2, (40, 9)).astype(np.float32)
    y = np.zeros(40, np.int32)
    x[:, 3] = 1  # standardizing would turn this constant mask column into 0
    layers = [
        {"type": "embedding", "units": 2, "vocab_size": 2, "inputs": ["words"]},
        {"type": "lstm", "units": 2, "inputs": ["0", "mask"], "return_sequences": False},
        {"type": "concatenate", "inputs": ["1", "others"]},
        {},
    ]
    inputs = {"words": [3], "mask": [3], "others": [3]}
    config = ModelConfig.model_validate({"layers": layers, "inputs": inputs})
    for kept, message in ((0, "0 expects integer ids"), (3, "1 expects a mask"), (6, None)):
        scaled = np.arange(9) >= kept
        transform = Transform(mean=np.where(scaled, x.mean(axis=0), 0.0), factor=np.ones(9))
        ready = transform.apply(x)
        schema = Schema("classification", (9,), 2, transform=transform)
        data = from_arrays("rows", schema, train=(ready, y))
        if message is None:
            Model.for_dataset(config, data)
            continue
        with pytest.raises(ModelError, match=rf"{message}.* data\.standardize = false"):
            Model.for_dataset(config, data)
