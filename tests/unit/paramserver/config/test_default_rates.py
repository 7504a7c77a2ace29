"""An optimizer's default learning rate depends on its algorithm, and a stored table keeps its own."""

from __future__ import annotations

import pytest

from paramserver.cluster.map import ClusterMap, read_map
from paramserver.config import Optimizer, SparseOptimizer, TableSpec
from paramserver.coordination.member_info import Member

SHARDS = [Member(name="a", incarnation=1, address="a:1")]


def test_adaptive_optimizers_have_the_rates_of_pytorch() -> None:
    rates = {"sgd": 0.1, "momentum": 0.1, "nesterov": 0.1, "adagrad": 0.01, "rmsprop": 0.01}
    rates |= {"adam": 0.001, "adamw": 0.001}
    assert {name: Optimizer(name=name).learning_rate for name in rates} == rates
    assert Optimizer(name="adam", phases=[{"first": 5}]).rate_at(5) == 0.001
    assert SparseOptimizer(name="adam").learning_rate == 0.001
    assert SparseOptimizer().learning_rate == 0.1


@pytest.mark.parametrize(("given", "rate"), [({}, 0.001), ({"learning_rate": 0.1}, 0.1)])
def test_a_stored_map_keeps_the_rate(given: dict[str, float], rate: float) -> None:
    spec = TableSpec(size=1, optimizer=Optimizer(name="adam", **given))
    stored = read_map(ClusterMap().with_table("t", spec, SHARDS).dump())
    assert stored.tables["t"].spec.optimizer.learning_rate == rate


def test_a_stored_optimizer_without_a_rate_has_the_rate_that_it_omitted() -> None:
    assert Optimizer.model_validate({"name": "adam"}).learning_rate == 0.1
    assert SparseOptimizer.model_validate({"name": "adam"}).learning_rate == 0.1
