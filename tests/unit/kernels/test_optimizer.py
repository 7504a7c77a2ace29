"""Optimizer names and defaults are defined once, and shared by tables and recipes."""

import pytest

from nodes.builtin.recipe.config import TrainConfig
from paramserver.config.spec.table import Optimizer, optimizer_spec
from paramserver_kernels.errors import KernelError
from paramserver_kernels.optimizer import OPTIMIZERS, OptimizerSpec, state_count


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_tables_and_recipes_share_optimizer_defaults(name: str) -> None:
    spec = OptimizerSpec(name)
    assert optimizer_spec(Optimizer.model_validate({"name": name})) == spec
    config = TrainConfig.model_validate({"optimizer": name})
    assert optimizer_spec(config.build_optimizer()) == spec


def test_state_counts() -> None:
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


def test_unknown_optimizer_error_lists_valid_names() -> None:
    with pytest.raises(KernelError, match="'lion'.*sgd, momentum"):
        OptimizerSpec("lion")
