"""The pretraining plan: stages, unit types, optimizer phases and frozen tensors."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.config import DataConfig
from nodes.builtin.models import ModelConfig
from nodes.builtin.models.pretraining.config import PretrainConfig
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import ModelError
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import ConfigurationError
from tests.harness.cluster import plan_of


@cache
def data(source: Any = "digits", **keys: Any) -> Dataset:
    return load_dataset(DataConfig(source=source, **keys))


def plan(layers: list[dict[str, Any]], dataset: Dataset, **pretrain: Any) -> Pretraining:
    model = ModelConfig.model_validate({"layers": layers})
    return Pretraining(model, PretrainConfig.model_validate({"method": "rbm", **pretrain}), dataset)


def test_unit_types_are_inferred_from_data_and_activations() -> None:
    layers = [{"units": 9, "activation": name} for name in ("sigmoid", "relu", "tanh", "identity")]
    pretraining = plan([*layers, {}], data()).stages
    assert [(item.visible, item.hidden) for item in pretraining] == [
        ("binary", "binary"),
        ("binary", "rectified"),
        ("rectified", "binary"),
        ("gaussian", "gaussian"),
    ]
    assert plan([{"units": 9}, {}], data("iris")).stages[0].visible == "gaussian"
    unit = data("iris", standardize="min_max")
    assert (unit.train.features().min(), unit.train.features().max()) == (0, 1)
    assert plan([{"units": 9}, {}], unit).stages[0].visible == "binary"
    autoencoders = plan([{"units": 9}, {"units": 8}, {}], data(), method="autoencoder").stages
    assert [item.visible for item in autoencoders] == ["binary", "gaussian"]


@pytest.mark.parametrize(
    ("method", "activation", "visible", "span", "remedy"),
    [
        ("rbm", "hardtanh", "continuous", "[-1, 1]", "gaussian"),
        ("rbm", "tanh", "rectified", "[-1, 1]", "gaussian"),
        ("rbm", "relu", "binary", "[0, inf]", "rectified"),
        ("rbm", "softplus", "softmax", "[0, inf]", "rectified"),
        ("rbm", "leaky_relu", "rectified", "[-inf, inf]", "gaussian"),
        ("autoencoder", "tanh", "binary", "[-1, 1]", "gaussian"),
        ("autoencoder", "relu", "binary", "[0, inf]", "gaussian"),
    ],
)
def test_units_that_cannot_reconstruct_a_later_layers_inputs_are_refused(
    method: str, activation: str, visible: str, span: str, remedy: str
) -> None:
    layers: list[dict[str, Any]] = [{"units": 9, "activation": activation}, {"units": 8}, {}]
    with pytest.raises(ModelError, match=f'^pretrain.visible: "{visible}" units') as caught:
        plan(layers, data(), method=method, visible=visible)
    assert str(caught.value).endswith(f'layer 1 span {span}: use ["{visible}", "{remedy}"]')
    plan(layers, data(), method=method, visible=[visible, remedy])


@pytest.mark.parametrize(
    ("activation", "between", "expected"),
    [
        ("sigmoid", [{"type": "dropout", "rate": 0.5}], "binary"),
        ("relu", [{"type": "dropout", "rate": 0.5}], "rectified"),
        ("sigmoid", [{"type": "batch_norm"}], "gaussian"),
        ("sigmoid", [{"type": "concatenate", "inputs": ["0", "input"]}], "binary"),
        ("tanh", [{"type": "concatenate", "inputs": ["input", "0"]}], "gaussian"),
        ("tanh", [{"type": "scale", "factor": -0.5}, {"type": "shift", "offset": 0.5}], "binary"),
        ("tanh", [{"type": "batch_norm", "activation": "softmax"}], "binary"),
        ("tanh", [{"type": "batch_norm", "activation": "hard_sigmoid"}], "binary"),
        ("tanh", [{"type": "batch_norm", "activation": "relu6"}], "gaussian"),
    ],
)
def test_the_range_of_the_inputs_is_followed_through_other_layers(
    activation: str, between: list[dict[str, Any]], expected: str
) -> None:
    layers = [{"units": 9, "activation": activation}, *between, {"units": 8}, {}]
    assert plan(layers, data("iris", standardize="min_max")).stages[1].visible == expected


def test_each_stage_trains_one_layer_and_frozen_layers_skip_fine_tuning() -> None:
    layers = [{"units": 3, "frozen": True}, {"units": 2, "activation": "sigmoid"}, {}]
    pretraining = plan(
        layers, data(), epochs=[2, 3], learning_rate=[0.1, 0.2], persistent=True, chains=4
    )
    model = pretraining.model
    assert [pretraining.stage_at(epoch) for epoch in range(6)] == [0, 0, 1, 1, 1, None]
    names = {item.name: (item.offset, item.offset + item.size) for item in model.layout}
    first = (names["layers.0.weight"][0], names["layers.0.bias"][1])
    second = (names["layers.1.weight"][0], names["layers.1.bias"][1])
    extra = Optimizer(name="momentum", learning_rate=0.5, momentum=0.9)
    phases = pretraining.schedule(extra, 10).phases
    assert [(item.first, item.learning_rate, item.momentum) for item in phases] == [
        *((0, 0.1, 0.5), (20, 0.2, 0.5), (50, 0.5, 0.9)),
    ]
    assert phases[0].trainable == (first, names["pretraining.0.visible_bias"])
    assert phases[1].trainable == (second, names["pretraining.1.visible_bias"])
    assert phases[2].trainable == ((second[0], names["layers.2.bias"][1]),)
    assert model.state == 4 * (3 + 2)

    table = TableSpec(size=model.size, state=model.state)
    spec = TableRunSpec(
        name="r", table=table, examples=9, epochs=7, pretraining=pretraining.layers()
    )
    assert TableRunSpec.model_validate_json(spec.model_dump_json()) == spec
    layer_names = [layer and layer.name for layer in map(spec.pretraining_layer_at, (1, 2, 4, 5))]
    assert layer_names == ["layer 1 of 2 (rbm 64-3)", *["layer 2 of 2 (rbm 3-2)"] * 2, None]


def test_unrolled_decoder_starts_as_transposed_encoder() -> None:
    dataset = data(reconstruct=True)
    layers = [{"units": 9, "activation": "sigmoid"}, {"units": 4}, {"units": 9}, {}]
    pretraining = plan(layers, dataset, unroll=True)
    assert len(pretraining.stages) == 2
    assert not pretraining.model.extras
    flat = pretraining.initial_weights(1)
    tensors = {
        item.name: flat[item.offset : item.offset + item.size].reshape(item.shape)
        for item in pretraining.model.layout
    }
    for encoder, decoder in ((0, 3), (1, 2)):
        np.testing.assert_array_equal(
            tensors[f"layers.{encoder}.weight"], tensors[f"layers.{decoder}.weight"].T
        )
    with pytest.raises(ModelError, match="mirror .* 64-9, 9-8, 8-64"):
        plan([{"units": 9}, {"units": 8}, {}], dataset, unroll=True)


@pytest.mark.parametrize(
    ("layers", "keys", "text"),
    [
        ([{}], {}, "pretrain: the model has no hidden dense layer"),
        ([{"units": 3, "activation": "silu"}, {}], {}, 'layer 0 has activation = "silu"'),
        ([{"units": 3, "bias": False}, {"units": 3}, {}], {}, "layer 0 needs a bias"),
        ([{"units": 3}, {}], {"epochs": [1, 2]}, "pretrain.epochs: has 2 values for 1 layers"),
        ([{"units": 3}, {}], {"visible": "continuous"}, '"continuous" units expect values in'),
        (
            [{"type": "block", "frozen": True, "layers": [{"units": 3}]}, {}],
            {},
            "is frozen in a block and cannot be pretrained",
        ),
    ],
)
def test_pretraining_errors_name_the_key(
    layers: list[dict[str, Any]], keys: dict[str, Any], text: str
) -> None:
    with pytest.raises(ModelError, match=text):
        plan(layers, data("iris"), **keys)


@pytest.mark.parametrize(
    ("sets", "line"),
    [
        (["epochs=many"], "--set pretrain.epochs: must be an integer, not 'many'"),
        (["epochs=10"], "--set pretrain.epochs: requires pretrain.method"),
        (
            ["method=rbm", "corruption=0.5"],
            '--set pretrain.corruption: applies only to method "autoencoder"',
        ),
        (["method=autoencoder", "k=2"], '--set pretrain.k: applies only to method "rbm"'),
        (["method=rbm", "hidden=continuous"], '--set pretrain.hidden: must not be "continuous"'),
    ],
)
def test_invalid_pretrain_section_is_rejected(sets: list[str], line: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load_recipe("digits", sets=[f"pretrain.{item}" for item in sets], environ={})
    assert str(caught.value).startswith(line)


def test_persistent_chains_require_bsp_and_one_chain_per_microbatch() -> None:
    extra = ["pretrain.method=rbm", "pretrain.persistent=true", "pretrain.chains=3"]
    with pytest.raises(ConfigurationError, match='requires consistency = "bsp"'):
        load_recipe("digits", sets=[*extra, "consistency=asp"], environ={})
    pretraining = plan_of(
        load_recipe("digits", sets=[*extra, "train.microbatches=4"], environ={}).config
    )
    with pytest.raises(ConfigurationError, match="3 .* 4 microbatches"):
        pretraining.spec(workers=1, min_workers=1, min_shards=1)
