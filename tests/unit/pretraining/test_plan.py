"""Which layers are pretrained, when, with which units, and what stays as it is."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest

from nodes.data import Dataset, load_dataset
from nodes.data.config import DataConfig
from nodes.errors import ModelError
from nodes.models import ModelConfig
from nodes.pretraining.config import PretrainConfig
from nodes.pretraining.plan import Pretraining
from nodes.recipe.loading import load_recipe
from paramserver.errors import ConfigurationError
from paramserver.spec.run import RunSpec
from paramserver.spec.table import Optimizer, TableSpec
from tests.harness.cluster import plan_of


@cache
def data(source: Any = "digits", **keys: Any) -> Dataset:
    return load_dataset(DataConfig(source=source, **keys))


def plan(layers: list[dict[str, Any]], dataset: Dataset, **pretrain: Any) -> Pretraining:
    model = ModelConfig.model_validate({"layers": layers})
    return Pretraining(model, PretrainConfig.model_validate({"method": "rbm", **pretrain}), dataset)


def test_units_follow_from_data_and_activations() -> None:
    layers = [{"units": 9, "activation": name} for name in ("sigmoid", "relu", "tanh", "identity")]
    found = plan([*layers, {}], data()).stages
    assert [(one.visible, one.hidden) for one in found] == [
        ("binary", "binary"),
        ("binary", "rectified"),
        ("rectified", "binary"),
        ("gaussian", "gaussian"),
    ]
    assert plan([{"units": 9}, {}], data("iris")).stages[0].visible == "gaussian"
    unit = data("iris", standardize="min_max")
    assert (unit.train_x.min(), unit.train_x.max()) == (0, 1)
    assert plan([{"units": 9}, {}], unit).stages[0].visible == "binary"
    coded = plan([{"units": 9}, {"units": 8}, {}], data(), method="autoencoder").stages
    assert [one.visible for one in coded] == ["binary", "gaussian"]


def test_each_layer_learns_alone_and_a_frozen_one_never_again() -> None:
    layers = [{"units": 3, "frozen": True}, {"units": 2, "activation": "sigmoid"}, {}]
    found = plan(layers, data(), epochs=[2, 3], learning_rate=[0.1, 0.2], persistent=True, chains=4)
    model = found.model
    assert [found.stage_at(epoch) for epoch in range(6)] == [0, 0, 1, 1, 1, None]
    names = {one.name: (one.offset, one.offset + one.size) for one in model.layout}
    first = (names["layers.0.weight"][0], names["layers.0.bias"][1])
    second = (names["layers.1.weight"][0], names["layers.1.bias"][1])
    own = Optimizer(name="momentum", learning_rate=0.5, momentum=0.9)
    phases = found.schedule(own, 10).phases
    assert [(one.first, one.learning_rate, one.momentum) for one in phases] == [
        *((0, 0.1, 0.5), (20, 0.2, 0.5), (50, 0.5, 0.9)),
    ]
    assert phases[0].trainable == (first, names["pretraining.0.visible_bias"])
    assert phases[1].trainable == (second, names["pretraining.1.visible_bias"])
    assert phases[2].trainable == ((second[0], names["layers.2.bias"][1]),)
    assert model.state == 4 * (3 + 2)

    table = TableSpec(size=model.size, state=model.state)
    spec = RunSpec(name="r", table=table, examples=9, epochs=7, pretraining=found.layers())
    assert RunSpec.model_validate_json(spec.model_dump_json()) == spec
    told = [layer and layer.name for layer in map(spec.pretraining_layer_at, (1, 2, 4, 5))]
    assert told == ["layer 1 of 2 (rbm 64-3)", *["layer 2 of 2 (rbm 3-2)"] * 2, None]


def test_an_unrolled_network_begins_as_its_own_mirror() -> None:
    dataset = data(reproduce=True)
    layers = [{"units": 9, "activation": "sigmoid"}, {"units": 4}, {"units": 9}, {}]
    found = plan(layers, dataset, unroll=True)
    assert len(found.stages) == 2
    assert not found.model.extras
    flat = found.initial_weights(1)
    tensors = {
        one.name: flat[one.offset : one.offset + one.size].reshape(one.shape)
        for one in found.model.layout
    }
    for there, back in ((0, 3), (1, 2)):
        np.testing.assert_array_equal(
            tensors[f"layers.{there}.weight"], tensors[f"layers.{back}.weight"].T
        )
    with pytest.raises(ModelError, match="must mirror the first, but they are 64-9, 9-8, 8-64"):
        plan([{"units": 9}, {"units": 8}, {}], dataset, unroll=True)


@pytest.mark.parametrize(
    ("layers", "keys", "text"),
    [
        ([{}], {}, "pretrain: there is no dense layer before the last one"),
        ([{"units": 3}, {}], {"epochs": [1, 2]}, "pretrain.epochs: has 2 values for 1 layers"),
        ([{"units": 3}, {}], {"visible": "continuous"}, '"continuous" units take numbers in 0..1'),
        (
            [{"type": "block", "frozen": True, "layers": [{"units": 3}]}, {}],
            {},
            "is frozen in a block and cannot be pretrained",
        ),
    ],
)
def test_what_does_not_fit_is_named(
    layers: list[dict[str, Any]], keys: dict[str, Any], text: str
) -> None:
    with pytest.raises(ModelError, match=text):
        plan(layers, data("iris"), **keys)


@pytest.mark.parametrize(
    ("sets", "line"),
    [
        (["epochs=many"], "--set pretrain.epochs: must be a whole number, not 'many'"),
        (["epochs=10"], "--set pretrain.epochs: needs pretrain.method"),
        (
            ["method=rbm", "corruption=0.5"],
            '--set pretrain.corruption: is for the method "autoencoder"',
        ),
        (["method=autoencoder", "k=2"], '--set pretrain.k: is for the method "rbm"'),
        (["method=rbm", "hidden=continuous"], '--set pretrain.hidden: must not be "continuous"'),
    ],
)
def test_faults_of_the_section_are_a_line_each(sets: list[str], line: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load_recipe("digits", sets=[f"pretrain.{one}" for one in sets], environ={})
    assert str(caught.value).startswith(line)


def test_persistent_chains_need_steps_with_enough_of_them() -> None:
    own = ["pretrain.method=rbm", "pretrain.persistent=true", "pretrain.chains=3"]
    with pytest.raises(ConfigurationError, match='needs the consistency "bsp"'):
        load_recipe("digits", sets=[*own, "consistency=asp"], environ={})
    found = plan_of(load_recipe("digits", sets=[*own, "train.microbatches=4"], environ={}).config)
    with pytest.raises(ConfigurationError, match="3 cannot be split over 4 microbatches"):
        found.spec(workers=1, min_workers=1, min_shards=1)
