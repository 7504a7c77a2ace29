"""Asynchronous workers train a recipe that was written for one worker."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from paramserver.training.task import Compute, LocalSteps, StepResult
from paramserver.worker.watch import TEST_STEP
from tests.harness.cluster import recipe_of, train
from tests.harness.computes import Wrapped

LAYERS = [{"units": 32, "activation": "identity"}, {"type": "batch_norm", "activation": "relu"}, {}]
SCHEDULE = {"kind": "cosine", "start": 0.1, "end": 0.01, "steps": 40}


async def test_eight_workers_converge_with_ordinary_momentum(tmp_path: Path) -> None:
    """If the shards added these deltas in full, the run would diverge or end near chance."""
    rate = [[0, 0.1], [1000, 0.01]]  # at the high rate, the last weights vary with the timing
    settings = {"epochs": 30, "batch_size": 32, "learning_rate": rate, "momentum": 0.9}
    recipe = recipe_of(consistency="asp", train=settings)
    result, _ = await train(recipe, tmp_path, shards=2, workers=8)
    assert (result.status, result.examples) == ("done", 30 * 1438)
    assert result.accuracy is not None
    assert result.accuracy > 0.9


async def test_a_lone_worker_learns_what_bsp_does(tmp_path: Path) -> None:
    """It keeps Adam's moments, follows the schedule, and hands over its running statistics."""
    settings = {"epochs": 2, "batch_size": 64, "warmup": 5, "learning_rate": SCHEDULE}
    settings |= {"optimizer": "adam", "epsilon": 1e-2}  # or rounding would steer idle weights
    weights = {}
    for consistency in ("bsp", "asp"):
        recipe = recipe_of(consistency=consistency, model={"layers": LAYERS}, train=settings)
        _, weights[consistency] = await train(recipe, tmp_path / consistency, shards=1, workers=1)
    np.testing.assert_allclose(weights["asp"], weights["bsp"], rtol=1e-3, atol=1e-4)


class Unlucky(Wrapped):
    """A `Compute` whose 25th local step diverges. It records the optimizer's number of each step."""

    def __init__(self, inner: Compute, loss: float, numbers: list[int]) -> None:
        super().__init__(inner, lambda: None, lambda: None)
        self._loss = loss
        self._numbers = numbers

    def train_locally(self, steps: LocalSteps) -> StepResult:
        result = super().train_locally(steps)
        if steps.optimizer_steps == [TEST_STEP]:
            return result
        before = len(self._numbers)
        taken = steps.optimizer_steps[
            : math.ceil(result.examples / 64)
        ]  # not a probe's, or refused
        self._numbers += [step.number for step in taken]
        if not before < 25 <= len(self._numbers):
            return result
        self.write_weights(0, np.full(1210, self._loss, np.float32))
        return StepResult(result.examples, {"loss": self._loss}, math.isfinite(self._loss))


@pytest.mark.parametrize("loss", [1e9, math.nan])
async def test_a_delta_that_diverges_by_chance_is_trained_again(
    tmp_path: Path, loss: float
) -> None:
    numbers: list[int] = []
    wrap = {"worker-1": partial(Unlucky, loss=loss, numbers=numbers)}
    recipe = recipe_of(consistency="ssp")
    result, _ = await train(recipe, tmp_path, shards=1, workers=1, wrap=wrap)
    assert (result.status, result.examples) == ("done", 2 * 1438)
    restart = numbers.index(1, 1)
    assert 25 <= restart <= 35, "the worker trains on while its delta is checked"
    repeated = 10 + restart - 25
    assert result.repeated_examples <= repeated * 64, "only the cycle's steps, and those since then"
    assert numbers[restart:] == [*range(1, len(numbers) - restart + 1)]
    assert result.accuracy is not None
    assert result.accuracy > 0.8
