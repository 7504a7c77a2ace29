"""Class weights and gradient accumulation in a worker's compute."""

from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.learner import Learner
from paramserver.errors import ConfigurationError
from paramserver_kernels.errors import DeviceOutOfMemory
from paramserver_kernels.factory import open_engine
from tests.harness.cluster import plan_of, recipe_of


def task_of(class_weights: object, **changes: Any) -> RecipeTask:
    return plan_of(recipe_of(train__class_weights=class_weights, **changes)).task


def compute_of(task: RecipeTask, **keys: Any) -> ModelCompute:
    engine = open_engine("numpy")
    return ModelCompute(engine, task.model, task.dataset, seed=0, max_batch=64, **keys)


def test_weights_have_mean_one_over_the_training_rows() -> None:
    balanced = task_of("balanced")
    named = task_of({3: 20})
    counts = balanced.dataset.train.class_counts()
    assert balanced.class_weights is not None
    assert named.class_weights is not None
    np.testing.assert_allclose(balanced.class_weights * counts, counts.mean(), rtol=1e-6)
    assert named.class_weights @ counts == pytest.approx(counts.sum())
    assert named.class_weights[3] / named.class_weights[0] == pytest.approx(20)


def test_invalid_weights_are_rejected() -> None:
    with pytest.raises(ConfigurationError, match=r"'x'.*0, 1"):
        task_of({"x": 2})
    for value in ("even", {"3": 0}, {"3": "many"}, {"3": float("nan")}):
        with pytest.raises(ValidationError, match='must be "balanced", or positive'):
            task_of(value)


def test_a_weighted_gradient_does_not_depend_on_the_split() -> None:
    task = task_of({"3": 20})
    weights = task.model.initial_weights(0)
    whole, plain, first, second = (np.empty_like(weights) for _ in range(4))
    loss = compute_of(task, class_weights=task.class_weights).gradient(weights, 0, 0, 64, whole)
    compute_of(task).gradient(weights, 0, 0, 64, plain)
    split = compute_of(task, class_weights=task.class_weights, gradient_chunks=3)
    parts = split.gradient(weights, 0, 0, 5, first) + split.gradient(weights, 0, 5, 64, second)
    np.testing.assert_allclose(first + second, whole, atol=1e-4)
    assert parts.sums["loss"] == pytest.approx(loss.sums["loss"], rel=1e-5)
    assert not np.allclose(whole, plain, atol=0.1)


def test_validation_is_weighted_and_testing_is_not() -> None:
    task = task_of({"3": 20}, data__validation=0.1)
    weights = task.model.initial_weights(0)
    weighted = compute_of(task, class_weights=task.class_weights)
    plain = compute_of(task)
    validations = [one.evaluate(weights, 0, 100, "validation") for one in (weighted, plain)]
    assert validations[0].sums["loss"] != pytest.approx(validations[1].sums["loss"])
    assert weighted.evaluate(weights, 0, 100) == plain.evaluate(weights, 0, 100)


def test_batch_norm_gets_no_single_example_of_a_short_minibatch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    task = task_of(None, model__layers=[{"units": 4}, {"type": "batch_norm"}, {}])
    sizes = []
    gradient = Learner.gradient

    def record(learner: Learner, weights: Any, x: Any, *others: Any, **keys: Any) -> Any:
        sizes.append(len(x))
        return gradient(learner, weights, x, *others, **keys)

    monkeypatch.setattr(Learner, "gradient", record)
    weights = task.model.initial_weights(0)
    compute = compute_of(task, gradient_chunks=4)
    for rows in (10, 5):
        compute.gradient(weights, 0, 0, rows, np.empty_like(weights))
    assert sizes == [2, 3, 2, 3, 2, 3]


def test_microbatch_that_outgrows_the_device_takes_several_passes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    task = task_of(None)
    weights = task.model.initial_weights(0)
    whole = np.empty_like(weights)
    split = np.empty_like(weights)
    compute_of(task).gradient(weights, 0, 0, 1200, whole)
    allocate = Learner._allocate

    def allocate_little(learner: Learner, rows: int) -> None:
        if rows > 1024:
            raise DeviceOutOfMemory("full")
        allocate(learner, rows)

    monkeypatch.setattr(Learner, "_allocate", allocate_little)
    compute_of(task, splits_to_fit=True).gradient(weights, 0, 0, 1200, split)
    np.testing.assert_allclose(split, whole, atol=1e-3)
