"""Validation of table names, table specifications and hyperparameters."""

from __future__ import annotations

import math
from typing import Any

import pytest
from pydantic import ValidationError

from nodes.builtin.recipe.config import TrainConfig
from paramserver.config.spec.table import Optimizer, TableSpec, check_table_name, parse_table_spec
from paramserver.errors import UserError


@pytest.mark.parametrize(
    ("key", "values"),
    [
        ("momentum", (1.0, -0.1, math.nan, [[0, 0.5], [9, 1.0]], [[1, 0.5]], "fast", {})),
        ("l1", (-1.0, 1e300, math.nan)),
        ("reset_every", (0, -1, 1 << 60)),
        ("beta1", (1.0, 1.5, math.inf)),
        ("beta2", (1.0,)),
        ("decay", (1.0,)),
        ("epsilon", (0.0, 1e-50, math.inf)),
        ("weight_decay", (-1.0, 1e300, math.nan)),
        ("warmup", (-1, 1 << 60)),
        ("learning_rate", (-1.0, 1e300, 10**400, math.nan, [[0, 0.1], [1 << 60, 0.2]])),
    ],
)
def test_out_of_range_hyperparameter_is_rejected_in_tables_and_recipes(
    key: str, values: tuple[Any, ...]
) -> None:
    for value in values:
        for kind in (Optimizer, TrainConfig):
            with pytest.raises(ValidationError) as caught:
                kind.model_validate({key: value})
            assert caught.value.errors()[0]["loc"] == (key,)
        with pytest.raises(UserError, match=f"^optimizer: {key}"):
            Optimizer(**{key: value})


def test_optimizer_typo_raises_user_error() -> None:
    for given, text in [
        ({"name": "adm"}, "name: Input should be 'sgd', "),
        ({"lr": 0.1}, "lr: unknown key (known: learning_rate, "),
        ({"learningrate": 0.1}, "learningrate: unknown key (did you mean learning_rate?)"),
        (
            {"phases": [{"first": 2, "lr": 1}]},
            "phases.0.lr: unknown key (known: learning_rate, warmup",
        ),
    ]:
        with pytest.raises(UserError) as caught:
            Optimizer(**given)
        assert str(caught.value).startswith(f"optimizer: {text}")


def test_recipe_builds_the_same_optimizer() -> None:
    numbers = {"momentum": 0.5, "beta1": 0.6, "epsilon": 1e-5, "warmup": 3, "learning_rate": 0.2}
    made = TrainConfig(optimizer="nesterov", **numbers).build_optimizer()
    assert made == Optimizer(name="nesterov", **numbers)


def test_unused_momentum_is_rejected_unless_deserialized() -> None:
    for given in ({}, {"name": "sgd"}, {"name": "adam"}):
        with pytest.raises(UserError, match="does not use momentum"):
            Optimizer(momentum=0.9, **given)
    assert Optimizer(momentum=0.0).name == "sgd"
    stored = Optimizer().model_dump(mode="json")
    assert stored["momentum"] == 0.9
    assert Optimizer.model_validate(stored) == Optimizer()


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"size": 0}, "size: a table needs at least one element"),
        ({}, "size: Field required"),
        ({"size": 9, "optimizer": {"name": "adam", "beta1": 1}}, "optimizer.beta1: .* less than 1"),
        ({"size": 9, "state": 10}, r"state \(10\) must not exceed size \(9\)"),
        (
            {"size": 9, "optimizer": {"phases": [{"first": 3}, {"first": 3}]}},
            "optimizer: the first updates of phases must increase",
        ),
        ({"size": 9, "optimizer": {"phases": [{}]}}, "optimizer.phases.0.first: Field required"),
        ({"size": 9, "combine": "solver"}, "combine='solver' requires BSP, not 'asp'"),
        ({"size": 9, "microbatches": 3}, "microbatches require BSP"),
        (
            {"size": 9, "combine": "solver", "consistency": "bsp", "optimizer": {"name": "adam"}},
            "uses no optimizer: remove adam",
        ),
    ],
)
def test_invalid_spec_gives_a_one_line_error(spec: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=f"^table 'weights': .*{message}") as caught:
        parse_table_spec("weights", spec)
    assert "\n" not in str(caught.value)
    assert parse_table_spec("weights", {"size": 9}) == TableSpec(size=9)


def test_table_name_validation() -> None:
    for name in ("w", "encoder.layer-0/attention:q_proj", "x" * 200):
        check_table_name(name)
    for name in ("", "x" * 201, "x" * 100_000, "a b", "a\n", "\0", "größe", "run/model"):
        with pytest.raises(UserError, match="invalid table name") as caught:
            check_table_name(name)
        assert len(str(caught.value)) < 300
