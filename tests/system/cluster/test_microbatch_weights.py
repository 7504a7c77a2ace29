"""Runs whose workers send microbatch weights."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.driver.resume import resume_plan
from paramserver.base.arrays import Floats
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.errors import UserError
from paramserver.training.task import Compute, StepResult
from paramserver.worker.compute_thread import with_valid_weight
from tests.harness.cluster import cluster, plan_of, recipe_of, train
from tests.harness.computes import Wrapped


class Weighted(Wrapped):
    """Counts tokens instead of examples."""

    def __init__(self, inner: Compute) -> None:
        super().__init__(inner, lambda: None, lambda: None)

    def gradient(self, weights: Floats | None, *args: Any) -> StepResult:
        result = super().gradient(weights, *args)
        start = args[1]
        return replace(result, weight=result.examples * (1.1 + start % 7))


async def test_result_is_bit_identical_across_workers_and_a_resume(tmp_path: Path) -> None:
    settings = {"train__optimizer": "adamw", "train__microbatches": 5, "data__validation": 0.1}
    first, recipe = (recipe_of(train__epochs=epochs, **settings) for epochs in (1, 2))
    wraps: Any = {f"worker-{number}": Weighted for number in range(5)}
    result, expected = await train(recipe, tmp_path / "whole", shards=1, workers=1, wrap=wraps)
    assert result.status == "done"

    result, early = await train(first, tmp_path, shards=2, workers=3, wrap=wraps)
    assert (early != expected).any()
    assert result.checkpoint is not None
    plan = resume_plan(load_latest(Path(result.checkpoint)), plan_of(recipe))
    async with cluster(shards=1, workers=2, wrap=wraps) as running:
        resumed = plan.spec(workers=2, min_workers=2, min_shards=1)
        _, found = await running.train(plan, resumed, tmp_path, lambda _: None)
    assert found.tobytes() == expected.tobytes()


async def test_run_without_bsp_fails_with_the_reason(tmp_path: Path) -> None:
    result, _ = await train(
        recipe_of(mode="hogwild"), tmp_path, shards=1, workers=1, wrap={"worker-1": Weighted}
    )
    assert result.status == "failed"
    assert "weight requires BSP" in str(result.error)


@pytest.mark.parametrize("weight", [float("nan"), float("inf"), -1, "many"])
def test_invalid_weight_is_named(weight: Any) -> None:
    with pytest.raises(UserError, match=f"^microbatch 0: weight is {weight!r}"):
        with_valid_weight(StepResult(1, {"loss": 0.0}, weight=weight), "microbatch 0")


def test_numpy_weight_becomes_a_python_number() -> None:
    weight: Any = np.float32(2)
    assert type(with_valid_weight(StepResult(1, {}, weight=weight), "").weight) is float
