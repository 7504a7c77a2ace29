"""Runs whose workers send weights, unused ranges and parameter groups, up to a step limit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.driver.resume import resume_plan
from nodes.builtin.driver.task import RecipeTask
from paramserver.base.arrays import Floats
from paramserver.checkpoint.runs.saved import load_latest
from paramserver.config.spec.groups import ParameterGroup
from paramserver.config.spec.run import RunSpec
from paramserver.errors import UserError
from paramserver.training.task import Compute, MicrobatchInfo, StepResult
from paramserver.training.worker.results import checked
from tests.harness.cluster import cluster, plan_of, recipe_of, train
from tests.harness.computes import Wrapped
from tests.harness.runs import spec

WHOLE = ParameterGroup(0, 10, 1, 0.1, 0.0, 0.9, 0.999, 0.0, 1e-8, 0.0)
FROZEN = 100


class Grouped(Wrapped):
    """Has its own schedule, counts tokens, and never uses the first `FROZEN` elements."""

    def __init__(self, inner: Compute, rate: Callable[[MicrobatchInfo], float]) -> None:
        super().__init__(inner, lambda: None, lambda: None)
        self._rate = rate

    def gradient(self, weights: Floats | None, *args: Any) -> StepResult:
        result, (_, start, _, out, info) = super().gradient(weights, *args), args
        assert info.discarded or any(a <= info.microbatch < b for a, b in info.assigned)
        out[:FROZEN] = 0
        first = WHOLE._replace(stop=300, step=info.step + 1, learning_rate=self._rate(info))
        rest = first._replace(start=300, stop=out.size, beta1=0.5 + info.step % 4 / 10)
        return replace(
            result,
            weight=result.examples * (1.1 + start % 7),
            unused=((0, FROZEN),),
            groups=(first._replace(weight_decay=0.1), rest),
        )


async def test_result_is_bit_identical_across_workers_and_a_raised_step_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recipe = recipe_of(train__optimizer="adamw", train__microbatches=5, data__validation=0.1)
    original, states = RecipeTask.spec, []

    def limit_to(steps: int) -> None:
        def limited(*arguments: Any) -> RunSpec:
            return original(*arguments).model_copy(update={"max_steps": steps})

        monkeypatch.setattr(RecipeTask, "spec", limited)

    wrap: Any = partial(Grouped, rate=lambda info: 0.01 / (1 + info.step))
    wraps = {f"worker-{number}": wrap for number in range(5)}
    limit_to(7)
    result, expected = await train(
        recipe, tmp_path / "whole", shards=1, workers=1, wrap=wraps, progress=states.append
    )
    assert (result.status, result.steps, result.stopped_because) == ("done", 7, None)
    assert states[-1]["validation"]["last"]["steps"] == 7
    assert states[-1]["learning_rate"] == 0.01 / 7

    limit_to(3)
    result, early = await train(recipe, tmp_path, shards=2, workers=3, wrap=wraps)
    assert (early[:FROZEN] == expected[:FROZEN]).all()
    assert (early[FROZEN:] != expected[FROZEN:]).any()
    limit_to(7)
    assert result.checkpoint is not None
    plan = resume_plan(load_latest(Path(result.checkpoint)), plan_of(recipe))
    async with cluster(shards=1, workers=2, wrap=wraps) as running:
        resumed = plan.spec(workers=2, min_workers=2, min_shards=1)
        _, found = await running.train(plan, resumed, tmp_path, lambda _: None)
    assert found.tobytes() == expected.tobytes()


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"train__microbatches": 2}, "different hyperparameters (learning_rate 0.0 and 1.0)"),
        ({"consistency": "asp"}, "parameter groups require BSP"),
    ],
)
async def test_run_fails_with_the_reason(
    changes: dict[str, Any], error: str, tmp_path: Path
) -> None:
    class Varying(Grouped):
        def gradient(self, weights: Floats | None, *args: Any) -> StepResult:
            return super().gradient(weights, *args[:4], args[4]._replace(discarded=True))

    wrap: Any = partial(Varying, rate=lambda info: info.microbatch)
    result, _ = await train(
        recipe_of(**changes), tmp_path, shards=1, workers=1, wrap={"worker-1": wrap}
    )
    assert result.status == "failed"
    assert error in str(result.error)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"weight": float("nan")}, "weight is nan"),
        ({"weight": -1}, "weight is -1"),
        ({"unused": ((4, 6), (2, 3))}, "the unused range 2 to 3"),
        ({"groups": (WHOLE._replace(beta2=1.0),)}, r"groups\[0\].beta2 is 1.0"),
        ({"groups": (WHOLE._replace(step=0),)}, r"groups\[0\].step is 0"),
        ({"groups": (WHOLE._replace(stop=9),)}, "elements 9 to 10 are in no parameter group"),
        ({"groups": (WHOLE._replace(stop=11),)}, "the parameter groups exceed the 10 trainable"),
    ],
)
def test_invalid_result_is_named(fields: dict[str, Any], error: str) -> None:
    with pytest.raises(UserError, match=f"^microbatch 0: {error}"):
        checked(StepResult(1, {"loss": 0.0}, **fields), spec(), "microbatch 0")


def test_numpy_numbers_become_python_numbers() -> None:
    weight: Any = np.float32(2)
    edge: Any = np.int64(10)
    group = WHOLE._replace(stop=edge, learning_rate=weight)
    result = checked(StepResult(1, {}, True, b"", weight, ((0, edge),), (group,)), spec(), "")
    assert {*map(type, (result.weight, *result.unused[0], *result.groups[0]))} == {int, float}
