"""One worker of an asynchronous run returns deltas that are finite, but garbage."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.training.result import Result
from paramserver.training.task import LocalSteps, StepResult
from tests.harness.cluster import recipe_of, train

FAULTY = "worker-1"


def scale(delta: Floats) -> None:
    delta *= 1000


def flip_exponent(delta: Floats) -> None:
    delta.view(np.uint32)[np.abs(delta).argmax()] |= 1 << 30


async def train_with(
    directory: Path, damage: Callable[[Floats], None], calls: range, workers: int = 4, **keys: Any
) -> tuple[Result, list[str]]:
    """Damage some ``calls`` of one worker, and return the result with the run's messages."""
    numbers = itertools.count()
    messages: dict[str, None] = {}

    def wrap(compute: Any) -> Any:
        healthy = compute.train_locally

        def train_locally(weights: Floats | None, steps: LocalSteps, out: Floats) -> StepResult:
            result: StepResult = healthy(weights, steps, out)
            if next(numbers) in calls:
                damage(out)
            return result

        compute.train_locally = train_locally
        return compute

    def observe(state: dict[str, Any]) -> None:
        messages.update(dict.fromkeys(event.get("message", "") for event in state["events"]))

    recipe = recipe_of(consistency="asp", train__local_steps=10, train__epochs=20, **keys)
    result, _ = await train(
        recipe, directory, shards=1, workers=workers, wrap={FAULTY: wrap}, progress=observe
    )
    # Timing may make a healthy worker repeat a delta, but must never get it evicted.
    outliers = [message for message in messages if "its delta on" in message]
    return result, [message for message in outliers if FAULTY in message or "evicted" in message]


@pytest.mark.parametrize(("damage", "first"), [(scale, 3), (flip_exponent, 3), (scale, 0)])
async def test_the_worker_is_quarantined_and_the_model_is_unharmed(
    tmp_path: Path, damage: Callable[[Floats], None], first: int
) -> None:
    result, messages = await train_with(tmp_path, damage, range(first, 10_000))
    assert (result.status, result.examples) == ("done", 20 * 1438)
    assert result.accuracy is not None
    assert result.accuracy > 0.92
    (message,) = messages
    assert message.startswith(f"{FAULTY} was evicted: quarantined: its delta on numpy")


async def test_a_single_flipped_bit_costs_one_delta(tmp_path: Path) -> None:
    result, messages = await train_with(tmp_path, flip_exponent, range(3, 4))
    assert result.status == "done"
    (message,) = messages
    assert message.startswith(f"warning: {FAULTY}: its delta on numpy")


async def test_a_lone_worker_ends_the_run_instead_of_ruining_the_model(tmp_path: Path) -> None:
    result, _ = await train_with(tmp_path, scale, range(3, 10_000), workers=1)
    assert (result.status, result.steps) == ("failed", 3)
    assert f"{FAULTY}: its delta on numpy" in str(result.error)


async def test_running_statistics_do_not_hide_an_outlier(tmp_path: Path) -> None:
    def scale_weights(delta: Floats) -> None:
        delta[: 64 * 16] *= 1000

    layers = [{"units": 16}, {"type": "batch_norm"}, {"units": 10}]
    keys = {"model__layers": layers, "train__learning_rate": 1e-4}
    _, messages = await train_with(tmp_path, scale_weights, range(3, 10_000), 4, **keys)
    (message,) = messages
    assert message.startswith(f"{FAULTY} was evicted: quarantined")


async def test_a_higher_loss_explains_a_lone_workers_large_delta(tmp_path: Path) -> None:
    def wrap(compute: Any) -> Any:
        healthy = compute.train_locally

        def train_locally(weights: Floats | None, steps: LocalSteps, out: Floats) -> StepResult:
            result: StepResult = healthy(weights, steps, out)
            if steps.epoch > 0:
                return result
            out *= 1e-3  # as if these examples had been learned already
            return replace(result, sums={**result.sums, "loss": 1e-3 * result.sums["loss"]})

        compute.train_locally = train_locally
        return compute

    recipe = recipe_of(consistency="asp", train__local_steps=10, train__epochs=2)
    result, _ = await train(recipe, tmp_path, shards=1, workers=1, wrap={FAULTY: wrap})
    assert result.status == "done"
