"""The optimizers' names and constants stand once: tables and recipes take them from the kernels."""

import pytest

from nodes.recipe.config import TrainConfig
from paramserver.spec.table import Optimizer, optimizer_spec
from paramserver_kernels.errors import KernelError
from paramserver_kernels.optimizer import OPTIMIZERS, OptimizerSpec, state_count


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_table_and_a_recipe_know_every_optimizer_with_its_constants(name: str) -> None:
    spec = OptimizerSpec(name)
    assert optimizer_spec(Optimizer.model_validate({"name": name})) == spec
    config = TrainConfig.model_validate({"optimizer": name})
    assert optimizer_spec(config.build_optimizer()) == spec


def test_state_counts_follow_the_names() -> None:
    counts = {name: state_count(name) for name in OPTIMIZERS}
    assert counts == {
        "sgd": 0,
        "momentum": 1,
        "nesterov": 1,
        "adagrad": 1,
        "rmsprop": 1,
        "adam": 2,
        "adamw": 2,
    }


def test_an_unknown_optimizer_is_refused_with_the_known_names() -> None:
    with pytest.raises(KernelError, match="unknown optimizer 'lion': use one of sgd, momentum"):
        OptimizerSpec("lion")
