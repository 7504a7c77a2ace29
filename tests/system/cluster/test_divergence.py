"""Runs whose updates overflow, raise or diverge fail with an error that gives the reason."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.models.file import read_model
from paramserver.training.driver.best_model import BEST_FILE
from paramserver_kernels.optimizer import OptimizerRunner, Update
from tests.harness.cluster import recipe_of, train
from tests.harness.computes import Overflowing


@pytest.mark.parametrize("peers", [1, 2])
async def test_gradient_sum_overflow_fails_the_run_as_diverged(tmp_path: Path, peers: int) -> None:
    wrap = dict.fromkeys([f"peer-{index}" for index in range(peers)], Overflowing)
    result, _ = await train(recipe_of(train__microbatches=2), tmp_path, both=peers, wrap=wrap)
    assert result.status == "failed"
    assert "training diverged" in str(result.error)
    assert "step 0 of table" in str(result.error)
    assert "overflowed" in str(result.error)


@pytest.mark.parametrize("consistency", ["bsp", "asp"])
async def test_quarantined_table_fails_the_run(
    tmp_path: Path, consistency: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = OptimizerRunner.apply

    def apply(runner: OptimizerRunner, updates: Sequence[Update]) -> bool:
        if updates[0].step == 5:
            raise IndexError("injected fault")
        return real(runner, updates)

    monkeypatch.setattr(OptimizerRunner, "apply", apply)
    result, _ = await train(recipe_of(consistency=consistency, mode="gradient"), tmp_path, both=2)
    assert result.status == "failed"
    assert "no worker can work on this run" in str(result.error)
    assert "is quarantined" in str(result.error)


@pytest.mark.parametrize(
    ("consistency", "mode", "local_steps"),
    [
        ("bsp", "gradient", 1),
        ("ssp", "gradient", 1),
        ("asp", "delta", 4),
        pytest.param("bsp", "delta", 4, marks=pytest.mark.long),
    ],
)
async def test_exploding_loss_fails_the_run_and_keeps_the_best_model(
    tmp_path: Path, consistency: str, mode: str, local_steps: int
) -> None:
    recipe = recipe_of(
        consistency=consistency,
        mode=mode,
        train__local_steps=local_steps,
        train__epochs=40,
        train__learning_rate=[
            [0, 0.1],
            [60 // local_steps if consistency == "bsp" else 90, 10_000.0],
        ],
        train__optimizer="sgd",
        data__validation=0.2,
    )
    result, weights = await train(recipe, tmp_path, both=2)
    assert (result.status, result.exit_code) == ("failed", 1)
    assert "training diverged: after" in str(result.error)
    assert "lower train.learning_rate" in str(result.error)
    assert ("--set mode=delta" in str(result.error)) == (consistency == "ssp")
    assert result.validation is not None
    best = result.validation["best"]
    assert f"kept the best model, from epoch {best['epoch']}" in str(result.error)
    assert best["metrics"]["accuracy"] > 0.3
    np.testing.assert_array_equal(weights, read_model(tmp_path / BEST_FILE).weights)


async def test_divergence_without_validation_keeps_the_last_checkpoint(tmp_path: Path) -> None:
    recipe = recipe_of(
        train__epochs=40,
        train__learning_rate=[[0, 0.1], [200, 10_000.0]],
        train__optimizer="sgd",
        checkpoint={"every": 0.001, "keep": 2},
    )
    result, weights = await train(recipe, tmp_path, both=2)
    assert "kept the model of the last checkpoint" in str(result.error)
    assert 0 < np.abs(weights).max() < 10, "diverged weights must not be checkpointed"
