"""The run specification of a recipe."""

from __future__ import annotations

from typing import Any

import pytest

from nodes.builtin.driver.sanity_checks import check_schedule
from paramserver.errors import ConfigurationError
from tests.harness.cluster import plan_of, recipe_of

RBM = {"model__layers": [{"units": 16, "activation": "sigmoid"}, {}], "pretrain__method": "rbm"}


@pytest.mark.parametrize(
    ("changes", "grows"),
    [
        ({}, True),
        ({"train__microbatches": 2}, False),
        ({"model__layers": [{"units": 16}, {"type": "batch_norm"}, {"units": 10}]}, True),
        ({"mode": "delta", "train__local_steps": 2}, False),
        ({"consistency": "asp"}, False),
        ({"train": {"solver": "lbfgs"}}, False),
        (RBM, True),
        ({**RBM, "pretrain__persistent": True}, False),
    ],
)
def test_microbatches_may_grow_only_if_that_changes_no_algorithm(
    changes: dict[str, Any], grows: bool
) -> None:
    assert plan_of(recipe_of(**changes)).task.spec("run", 2, None).elastic_microbatches is grows


def test_accumulation_must_leave_batch_norm_two_examples() -> None:
    layers = [{"units": 16}, {"type": "batch_norm"}, {}]
    recipe = recipe_of(model__layers=layers, train__batch_size=16, train__gradient_chunks=8)
    task = plan_of(recipe).task
    task.spec("run", 1, None)
    with pytest.raises(ConfigurationError, match="16 chunks .* 4 or less"):
        task.spec("run", 2, 2)


@pytest.mark.parametrize(("fixed", "expected"), [(None, (2, 16)), (4, (4, 1))])
def test_batch_norm_gets_enough_examples_or_a_warning(
    fixed: int | None, expected: tuple[int, int]
) -> None:
    layers = [{"units": 16}, {"type": "batch_norm"}, {}]
    task = plan_of(
        recipe_of(model__layers=layers, train__batch_size=40, train__microbatches=fixed)
    ).task
    spec = task.spec("run", 8, None)
    assert (spec.microbatches, spec.min_examples) == expected
    assert ("only 10 examples" in str(task.batch_norm_warnings())) == bool(fixed)


def test_microbatches_do_not_lower_the_floor_of_a_share() -> None:
    layers = [{"units": 16}, {"type": "batch_norm"}, {}]
    recipe = recipe_of(model__layers=layers, train__batch_size=32, consistency="asp")
    train = recipe.train.model_copy(update={"microbatches": 2})  # as `--consistency` leaves them
    task = plan_of(recipe.model_copy(update={"train": train})).task
    assert task.spec("run", 4, None).most_shares(32) == 2


def test_a_run_that_outlasts_its_schedule_is_told() -> None:
    rate = {"kind": "cosine", "start": 0.1, "steps": 20}
    train = recipe_of(train__learning_rate=rate).train
    assert not check_schedule(train, 640)
    assert "--set train.learning_rate.steps=200 " in check_schedule(train, 6400)[0]


def test_local_steps_that_cut_a_schedule_short_are_warned_of() -> None:
    rate = [[0, 0.1], [100, 0.01]]
    train = recipe_of(train__learning_rate=rate, train__local_steps=10).scheduled_train
    assert "ends after 20 of its 100 updates" in check_schedule(train, 6400)[0]
    assert not check_schedule(train, 64_000)
