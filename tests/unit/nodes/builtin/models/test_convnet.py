"""Convolutional networks: shapes, gradients and validation."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.models.forward import EngineForward, HostForward
from nodes.errors import ModelError
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from tests.harness.devices import ENGINES
from tests.harness.float64_engine import float64_learner

LAYERS: list[dict[str, Any]] = [
    {"type": "conv2d", "filters": 3, "kernel_size": 3, "padding": 1, "activation": "tanh"},
    {"type": "max_pool2d", "kernel_size": 2},
    {"type": "conv2d", "filters": 4, "kernel_size": [2, 3], "stride": 2, "activation": "sigmoid"},
    {"type": "avg_pool2d", "kernel_size": 2, "stride": 1, "padding": 1},
    {"units": 5, "activation": "tanh"},
    {},
]
SHAPE = (2, 9, 10)
ROWS = 5


def build_model(layers: list[dict[str, Any]] = LAYERS, **keys: object) -> Model:
    return Model(ModelConfig.model_validate({"layers": layers, **keys}), SHAPE, 4)


def minibatch(rng: np.random.Generator) -> tuple[Any, Any]:
    x = rng.standard_normal((ROWS, 180)).astype(np.float32)
    return x, rng.integers(0, 4, ROWS).astype(np.int32)


def random_weights(model: Model, rng: np.random.Generator) -> np.ndarray:
    return model.initial_weights(1) + rng.standard_normal(model.size).astype(np.float32) * 0.1


@pytest.fixture(params=ENGINES)
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    opened = open_engine(request.param)
    yield opened
    opened.close()


def test_shape_inference() -> None:
    model = build_model()
    assert [layer.outputs for layer in model.layers] == [
        (3, 9, 10), (3, 4, 5), (4, 2, 2), (4, 3, 3), (5,), (4,),
    ]  # fmt: skip
    assert [(tensor.name, tensor.shape) for tensor in model.layout[:4]] == [
        ("layers.0.weight", (3, 2, 3, 3)),
        ("layers.0.bias", (3,)),
        ("layers.2.weight", (4, 3, 2, 3)),
        ("layers.2.bias", (4,)),
    ]
    assert repr(model) == (
        "<Model 2x9x10-3x9x10-3x4x5-4x2x2-4x3x3-5-4: 342 parameters, cross_entropy>"
    )


def test_convolution_init_scales_with_fan_in() -> None:
    layers = [{"type": "conv2d", "filters": 64, "kernel_size": 3}, {}]
    model = Model(ModelConfig.model_validate({"layers": layers, "init": "he"}), (16, 8, 8), 2)
    weight = model.layout[0]
    first = model.initial_weights(3)[: weight.size]
    assert abs(first).max() <= (6 / (16 * 9)) ** 0.5
    assert first.std() == pytest.approx((2 / (16 * 9)) ** 0.5, rel=0.02)


@pytest.mark.parametrize("kind", ["global_max_pool2d", "global_avg_pool2d"])
def test_global_pooling_reduces_each_channel(kind: str) -> None:
    model = build_model([LAYERS[0], {"type": kind}, {}])
    assert [layer.outputs for layer in model.layers] == [(3, 9, 10), (3, 1, 1), (4,)]


def test_gradient_matches_finite_differences(rng: np.random.Generator) -> None:
    model = build_model()
    learner = float64_learner(model, ROWS)
    x, y = minibatch(rng)
    weights = random_weights(model, rng).astype(np.float64)
    gradient = np.empty(model.size)
    learner.gradient(weights, x, y, gradient)
    for index in rng.choice(model.size, 120, replace=False):
        losses = []
        for sign in (1, -1):
            perturbed = weights.copy()
            perturbed[index] += sign * 1e-6
            losses.append(learner.evaluate(perturbed, x, y).sums["loss"])
        slope = (losses[0] - losses[1]) / 2e-6
        assert gradient[index] == pytest.approx(slope, abs=1e-6 * np.abs(gradient).max())


def test_every_device_matches_float64(engine: Engine, rng: np.random.Generator) -> None:
    model = build_model()
    x, y = minibatch(rng)
    weights = random_weights(model, rng)
    reference = np.empty(model.size)
    actual = np.empty(model.size, np.float32)
    expected = float64_learner(model, ROWS).gradient(weights.astype(np.float64), x, y, reference)
    learner = Learner(engine, model, ROWS)
    result = learner.gradient(weights, x, y, actual)
    np.testing.assert_allclose(actual, reference, atol=1e-5 * np.abs(reference).max())
    assert result.sums["loss"] == pytest.approx(expected.sums["loss"], rel=1e-5)
    again = np.empty_like(actual)
    learner.gradient(None, x, y, again)
    np.testing.assert_array_equal(actual, again)


def test_device_inference_matches_host(engine: Engine, rng: np.random.Generator) -> None:
    model = build_model()
    weights = random_weights(model, rng)
    x, _ = minibatch(rng)
    on_host = HostForward(model, weights)(x)
    np.testing.assert_allclose(EngineForward(engine, model, weights)(x), on_host, atol=1e-5)


def test_grayscale_is_one_channel_and_flat_features_need_input_shape() -> None:
    layers = [{"type": "conv2d", "filters": 2, "kernel_size": 3}, {}]
    config = ModelConfig.model_validate({"layers": layers})
    digits = load_dataset(DataConfig(source="digits"))
    assert Model.for_dataset(config, digits).layers[0].inputs == (1, 8, 8)
    with pytest.raises(
        ModelError, match=r"model\.layers\.0: conv2d expects .* set model.input_shape"
    ):
        Model(config, (64,), 3)
    seen = ModelConfig.model_validate({"layers": layers, "input_shape": [1, 8, 8]})
    assert Model(seen, (64,), 3).layers[0].outputs == (2, 6, 6)
    with pytest.raises(ModelError, match=r"model\.input_shape: \[1, 8, 8\] has 64 elements"):
        Model(seen, (63,), 3)


def test_incompatible_layers_are_rejected() -> None:
    after_dense = [{"units": 3}, {"type": "max_pool2d", "kernel_size": 2}, {}]
    with pytest.raises(ModelError, match=r"model\.layers\.1: .* dense layers"):
        build_model(after_dense)
    with pytest.raises(ModelError, match=r"model\.layers\.0: .* 11 x 11"):
        build_model([{"type": "conv2d", "filters": 1, "kernel_size": 11}, {}])


@pytest.mark.parametrize(
    ("layer", "message"),
    [
        ({"type": "conv2d", "kernel_size": 3}, "missing: required by layer type conv2d"),
        ({"type": "conv2d", "filters": 3}, "missing: required by layer type conv2d"),
        ({"type": "max_pool2d"}, "missing: required by layer type max_pool2d"),
        (
            {"type": "conv2d", "filters": 3, "kernel_size": 3, "units": 2},
            "not valid for layer type",
        ),
        (
            {"type": "max_pool2d", "kernel_size": 2, "activation": "relu"},
            "not valid for layer type",
        ),
        ({"type": "avg_pool2d", "kernel_size": 2, "padding": 2}, "at most half of kernel_size"),
        ({"type": "conv2d", "filters": 3, "kernel_size": [3, 0]}, "greater than 0"),
        ({"type": "conv2d", "filters": 3, "kernel_size": [3, 3, 3]}, "an integer or a pair"),
        ({"type": "conv9d"}, "'dense', 'conv1d'"),
    ],
)
def test_invalid_layer_config_is_rejected(layer: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        ModelConfig.model_validate({"layers": [layer, {}]})


def test_large_examples_reduce_inference_batch_size() -> None:
    layers = [{"type": "conv2d", "filters": 32, "kernel_size": 3}, {}]
    large = Model(ModelConfig.model_validate({"layers": layers}), (3, 224, 224), 10)
    assert large.max_batch_rows(1024) == (1 << 25) // (3 * 224 * 224 + 32 * 222 * 222 + 10)
    assert build_model().max_batch_rows(1024) == 1024


def test_output_shape_must_match_targets() -> None:
    with pytest.raises(ModelError, match=r"output \(1\) .* \[3, 1, 1\]"):
        build_model([LAYERS[0], {"type": "global_avg_pool2d"}])
