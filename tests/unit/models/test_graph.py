"""Every type of layer: shapes, gradients against finite differences, and the same on every device."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

import nodes
from nodes.data import Dataset, Schema
from nodes.data.transforms.scaling import Transform
from nodes.data.transforms.target import TargetScale
from nodes.errors import ModelError
from nodes.models import Model, ModelConfig
from nodes.models.forward import EngineForward, HostForward
from nodes.models.layer_config import ALLOWED_KEYS
from nodes.worker.learner import Learner
from nodes.worker.step import Place
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.factory import Engine, open_engine
from tests.harness.float64_engine import exact_learner

ROWS = 3
PLACE = Place(7, 2, 30)
SEQUENCE: tuple[dict[str, Any], ...] = (
    {"type": "reshape", "shape": [4, 6], "name": "steps"},
    {"type": "dense", "units": 8, "activation": "gelu", "time_distributed": True},
)
"""Four steps of eight features."""
PLANES: tuple[dict[str, Any], ...] = (
    {"type": "reshape", "shape": [2, 3, 4]},
    {"type": "conv2d", "filters": 4, "kernel_size": 2, "activation": "identity"},
)

MODELS: dict[str, list[dict[str, Any]]] = {
    "stack": [{"units": 5, "activation": "tanh"}, {"units": 4, "activation": "gelu"}],
    "bounded": [{"units": 5, "activation": "tanh", "max_norm": 0.6}, {"units": 4, "max_norm": 9}],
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
    "planes": [
        *PLANES,
        {"type": "batch_norm", "activation": "tanh"},
        {"type": "max_pool2d", "kernel_size": 2, "stride": 1},
        {"type": "global_avg_pool2d"},
    ],
    "planes pooled": [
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
    "joined": [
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
}


def model(layers: list[dict[str, Any]], **keys: object) -> Model:
    return Model(ModelConfig.model_validate({"layers": [*layers, {}], **keys}), (24,), 3)


def minibatch(rng: np.random.Generator) -> tuple[Any, Any]:
    x = rng.standard_normal((ROWS, 24)).astype(np.float32)
    x[:, :6] = [1, 1, 0, 1, 0, 1]  # a mask in one of the models
    return x, rng.integers(0, 3, ROWS).astype(np.int32)


def weights_of(which: Model, rng: np.random.Generator) -> np.ndarray:
    noise = rng.standard_normal(which.size).astype(np.float32) * 0.1
    noise[which.size - which.state :] = 0
    return which.initial_weights(1) + noise


def test_every_type_of_layer_is_in_one_of_the_models() -> None:
    def types(layers: list[dict[str, Any]]) -> Iterator[str]:
        for layer in layers:
            yield layer.get("type", "dense")
            yield from types(layer.get("layers", []))

    found = {one for layers in MODELS.values() for one in types(layers)}
    assert found == ALLOWED_KEYS.keys() - {"embedding"}  # whose ids have a test of their own


@pytest.mark.parametrize("name", MODELS)
def test_the_gradient_is_the_loss_s_derivative(name: str, rng: np.random.Generator) -> None:
    which = model(MODELS[name])
    learner = exact_learner(which, ROWS)
    x, y = minibatch(rng)
    weights = weights_of(which, rng).astype(np.float64)
    gradient, other = np.empty(which.size), np.empty(which.size)
    learner.gradient(weights, x, y, gradient, PLACE)
    learnt = which.size - which.state
    for index in rng.choice(learnt, min(learnt, 60), replace=False):
        sides = []
        for sign in (1, -1):
            moved = weights.copy()
            moved[index] += sign * 1e-6
            sides.append(learner.gradient(moved, x, y, other, PLACE).sums["loss"])
        slope = (sides[0] - sides[1]) / 2e-6
        assert gradient[index] == pytest.approx(slope, abs=1e-6 * np.abs(gradient).max())


@pytest.fixture(params=[*(str(info.index) for info in devices()), "numpy"], scope="module")
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    opened = open_engine(request.param)
    yield opened
    opened.close()


@pytest.mark.parametrize("name", MODELS)
def test_every_device_computes_what_float64_does(
    name: str, engine: Engine, rng: np.random.Generator
) -> None:
    which = model(MODELS[name])
    x, y = minibatch(rng)
    weights = weights_of(which, rng)
    precise, found = np.empty(which.size), np.empty(which.size, np.float32)
    exact = exact_learner(which, ROWS)
    wanted = exact.gradient(weights.astype(np.float64), x, y, precise, PLACE)
    learner = Learner(engine, which, ROWS)
    before = engine.waits
    result = learner.gradient(weights, x, y, found, PLACE)
    assert engine.waits == before + 1
    np.testing.assert_allclose(found, precise, atol=1e-5 * np.abs(precise).max())
    assert result.sums["loss"] == pytest.approx(wanted.sums["loss"], rel=1e-5)
    again = np.empty_like(found)
    learner.gradient(None, x, y, again, PLACE)
    np.testing.assert_array_equal(found, again)
    np.testing.assert_allclose(
        EngineForward(engine, which, weights)(x), HostForward(which, weights)(x), atol=1e-5
    )


@pytest.mark.parametrize("name", sorted(MODELS.keys() - {"bounded", "masked", "dropout"}))
@pytest.mark.integration
def test_gradients_are_pytorch_s(name: str, rng: np.random.Generator) -> None:
    reference = pytest.importorskip("tests.harness.torch_reference")
    which = model(MODELS[name])
    x, y = minibatch(rng)
    weights = weights_of(which, rng)
    found = np.empty(which.size)
    exact_learner(which, ROWS).gradient(weights.astype(np.float64), x, y, found, PLACE)
    learnt = slice(which.size - which.state)
    wanted = reference.torch_gradient(which, weights, x, y)
    np.testing.assert_allclose(found[learnt], wanted[learnt], atol=1e-5 * np.abs(wanted).max())


def test_ids_are_embedded(rng: np.random.Generator) -> None:
    layers = [{"type": "embedding", "units": 4}, {"type": "lstm", "units": 5}]
    config = {"layers": [*layers, {"time_distributed": True}]}
    which = Model(ModelConfig.model_validate(config), (6,), 7, positions=6)
    assert [layer.outputs for layer in which.layers] == [(6, 4), (6, 5), (6, 7)]
    x = rng.integers(0, 7, (ROWS, 6))
    weights, gradient = which.initial_weights(1).astype(np.float64), np.empty(which.size)
    learner = exact_learner(which, ROWS)
    answers = rng.integers(0, 7, (ROWS, 6)).astype(np.int32)
    answers[0, 3:] = -1  # as after the end of a short text
    result = learner.gradient(weights, x.astype(np.float32), answers, gradient)
    table = gradient[:28].reshape(7, 4)
    counted = [*x[0, :3], *x[1:].reshape(-1)]
    assert (np.abs(table).sum(axis=1) > 0).tolist() == np.isin(range(7), counted).tolist()
    moved = weights.copy()
    moved[4 * x[1, 0]] += 1e-6
    slope = (
        learner.evaluate(moved, x.astype(np.float32), answers).sums["loss"] - result.sums["loss"]
    ) / 1e-6
    assert table[x[1, 0], 0] == pytest.approx(slope, abs=1e-5)


def test_a_frozen_layer_keeps_its_weights_and_lies_behind_the_others() -> None:
    which = model([{"units": 5, "frozen": True}, {"units": 4}])
    assert [tensor.name for tensor in which.layout] == [
        *("layers.1.weight", "layers.1.bias", "layers.2.weight", "layers.2.bias"),
        *("layers.0.weight", "layers.0.bias"),
    ]
    assert which.state == 24 * 5 + 5
    gradient = np.ones(which.size)
    x = np.ones((2, 24), np.float32)
    weights = which.initial_weights(1).astype(np.float64)
    exact_learner(which, 2).gradient(weights, x, np.array([0, 2], np.int32), gradient)
    assert not gradient[-which.state :].any()
    assert gradient[: -which.state].any()


def test_the_running_moments_move_towards_those_of_a_minibatch(rng: np.random.Generator) -> None:
    which = model([{"units": 5, "activation": "identity"}, {"type": "batch_norm", "decay": 0.75}])
    weights, gradient = which.initial_weights(1).astype(np.float64), np.empty(which.size)
    x, y = minibatch(rng)
    exact_learner(which, ROWS).gradient(weights, x, y, gradient)
    inputs = x @ weights[: 24 * 5].reshape(24, 5)
    mean, variance = (weights - gradient / ROWS)[-which.state :].reshape(2, 5)
    np.testing.assert_allclose(mean, 0.25 * inputs.mean(axis=0), atol=1e-6)
    np.testing.assert_allclose(variance, 0.75 + 0.25 * inputs.var(axis=0, ddof=1), rtol=1e-4)


def test_several_inputs_and_outputs_share_an_example() -> None:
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
    which = Model(config, (10,), 3)
    weights = which.initial_weights(1).astype(np.float64)
    learner, gradient = exact_learner(which, 2), np.empty(which.size)
    x = np.arange(20, dtype=np.float32).reshape(2, 10) / 10
    targets = np.array([[0.5, 1, 0], [2, 0, 0]], np.float32)
    result = learner.gradient(weights, x, targets, gradient)
    outputs = HostForward(which, weights.astype(np.float32))(x)
    price = np.square(outputs[:, 0] - targets[:, 0]).sum()
    sold = (np.logaddexp(0, outputs[:, 1:]) - outputs[:, 1:] * targets[:, 1:]).mean(axis=1).sum()
    assert result.sums["loss"] == pytest.approx(price + 0.5 * sold, rel=1e-5)
    assert gradient.any()


@pytest.mark.parametrize(
    ("layers", "said"),
    [
        (
            [{"units": 3, "name": "a"}, {"inputs": ["b"]}],
            r"layers\.1: takes 'b', .* \(there are input, a\)",
        ),
        ([{"units": 3, "name": "a"}, {"inputs": ["input"]}], "a leads to no output"),
        (
            [{"units": 3, "name": "a"}, {"units": 3, "name": "a"}, {}],
            r"layers\.1 \(a\): another layer",
        ),
        (
            [{"units": 3}, {"type": "add", "inputs": ["0", "input"]}, {}],
            r"one shape.*\[3\], \[24\]",
        ),
        ([{"type": "lstm", "units": 3}, {}], r"lstm takes a sequence \[steps, features\].*\[24\]"),
        (
            [{"type": "reshape", "shape": [5, 5]}, {}],
            r"\[5, 5\] has 25 numbers, but is given \[24\]",
        ),
        (
            [{"type": "reshape", "shape": [4, 6]}, {"type": "self_attention", "num_heads": 4}, {}],
            "heads: 4 do not divide the 6 features",
        ),
        ([{"units": 3}, {"type": "batch_norm", "frozen": True}, {}], "a layer below it learns"),
        ([{"units": 3, "frozen": True}], "an output has no layer that learns"),
        ([{"type": "block", "layers": [{"units": 3}]}], "that of an activation, but losses take"),
        ([{"type": "block", "layers": [{}]}, {}], r"layers\.0\.layers\.0: units: missing"),
        ([{"type": "slice", "start": 0, "stop": 3}, {"type": "flatten"}], "no layer that learns"),
        (
            [
                {
                    "type": "block",
                    "repeat": 1000,
                    "layers": [{"type": "block", "repeat": 1000, "layers": [{"type": "flatten"}]}],
                },
                {},
            ],
            "beyond 4,096 layers: repeat fewer blocks",
        ),
    ],
)
def test_a_layer_that_does_not_fit_is_named(layers: list[dict[str, Any]], said: str) -> None:
    with pytest.raises(ModelError, match=said):
        Model(ModelConfig.model_validate({"layers": layers}), (24,), 3)


def test_layers_in_python_have_the_keys_of_a_recipe() -> None:
    layers = (nodes.Layer(units=64), nodes.Layer("dropout", rate=0.2), nodes.Layer())
    written = {"layers": [{"units": 64}, {"type": "dropout", "rate": 0.2}, {}]}
    assert (
        nodes.Sequential(*layers).model_dump() == ModelConfig.model_validate(written).model_dump()
    )
    with pytest.raises(ModelError, match="layer dropout: rate: missing"):
        nodes.Layer("dropout")
    with pytest.raises(ModelError, match=r"model\.layers\.0\.units: missing"):
        nodes.Sequential(nodes.Layer(), nodes.Layer())
    with pytest.raises(ModelError, match=r"layers\.1\.inputs: only a nodes\.Graph"):
        nodes.Sequential(nodes.Layer(units=3), nodes.Layer(inputs=["0"]))


def test_outputs_are_layers_of_their_own() -> None:
    layers = [{"units": 2, "name": "a"}, {"units": 1, "name": "b", "inputs": ["a"]}]
    with pytest.raises(ValidationError, match="no layer is called 'c'; there are a, b"):
        ModelConfig.model_validate({"layers": layers, "outputs": [{"layer": "c"}]})
    twice = {"layers": [{"units": 1, "name": "a"}], "outputs": [{"layer": "a"}, {"layer": "a"}]}
    with pytest.raises(ModelError, match="two are the same layer"):
        Model(ModelConfig.model_validate(twice), (24,), 2)


def test_a_loss_for_probabilities_takes_targets_as_they_are(rng: np.random.Generator) -> None:
    x, y = rng.standard_normal((40, 3)).astype(np.float32), np.arange(40, dtype=np.float32) % 2
    schema = Schema("regression", (3,), 1, target=TargetScale((0.5,), (0.5,)))
    config = ModelConfig.model_validate({"layers": [{}], "loss": "binary_cross_entropy"})

    def data(schema: Schema, y: Any) -> Dataset:
        return Dataset("rows", schema, x, y, x[:0], y[:0], x[:0], y[:0])

    with pytest.raises(ModelError, match=r"data\.standardize_target = false"):
        Model.for_dataset(config, data(schema, y[:, None]))
    plain = replace(schema, target=None)
    with pytest.raises(ModelError, match="from 0 to 1, but there is one of 2"):
        Model.for_dataset(config, data(plain, 2 * y[:, None]))
    which = Model.for_dataset(config, data(plain, y[:, None]))
    np.testing.assert_allclose(which.predictions(np.array([[0.0], [-800.0]])), [[0.5], [0.0]])


def test_ids_are_whole_numbers_of_the_vocabulary(rng: np.random.Generator) -> None:
    layers = [{"type": "embedding", "units": 2, "vocab_size": 5}, {}]
    config = ModelConfig.model_validate({"layers": layers})
    x, y = rng.integers(0, 6, (40, 3)).astype(np.float32), np.zeros(40, np.int32)
    x[0] = 5
    data = Dataset("rows", Schema("classification", (3,), 2), x, y, x[:0], y[:0], x[:0], y[:0])
    with pytest.raises(ModelError, match=r"whole numbers from 0 to 4.*data\.standardize = false"):
        Model.for_dataset(config, data)


def test_masks_and_ids_among_several_inputs_are_not_standardized(rng: np.random.Generator) -> None:
    x, y = rng.integers(0, 2, (40, 9)).astype(np.float32), np.zeros(40, np.int32)
    x[:, 3] = 1  # a step that every row has would be 0, and hidden
    layers = [
        {"type": "embedding", "units": 2, "vocab_size": 2, "inputs": ["words"]},
        {"type": "lstm", "units": 2, "inputs": ["0", "mask"], "return_sequences": False},
        {"type": "concatenate", "inputs": ["1", "others"]},
        {},
    ]
    inputs = {"words": [3], "mask": [3], "others": [3]}
    config = ModelConfig.model_validate({"layers": layers, "inputs": inputs})
    for kept, says in ((0, "0 takes whole numbers"), (3, "1 takes a mask"), (6, None)):
        transform = Transform.fit(x, marks=np.arange(9) < kept)
        ready = transform.apply(x)
        schema = Schema("classification", (9,), 2, transform=transform)
        data = Dataset("rows", schema, ready, y, x[:0], y[:0], x[:0], y[:0])
        if says is None:
            Model.for_dataset(config, data)
            continue
        with pytest.raises(ModelError, match=rf"{says}.* data\.standardize = false"):
            Model.for_dataset(config, data)
