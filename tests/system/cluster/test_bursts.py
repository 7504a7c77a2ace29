"""A lone peer's bursts give the result of pushed steps, also if a step fails."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.shard.dense.transaction import StepTransaction
from paramserver.training.task import StepResult
from tests.harness.cluster import recipe_of, train

NORMALIZED = [{"units": 40}, {"type": "batch_norm"}, {"type": "dropout", "rate": 0.1}, {}]
FROZEN = [{"units": 24, "activation": "sigmoid"}, {"units": 8, "frozen": True}, {}]
RECIPES: dict[str, dict[str, Any]] = {
    "schedule, clipping and running statistics": {
        "model__layers": NORMALIZED,
        "train__optimizer": "adamw",
        "train__learning_rate": {"kind": "cosine", "start": 0.01, "steps": 40},
        "train__weight_decay": 0.01,
        "train__clip_norm": 0.3,
        "train__clip_value": 0.05,
        "train__microbatches": 5,
    },
    "pretraining and a frozen layer": {
        "model__layers": FROZEN,
        "pretrain": {"method": "rbm", "epochs": 1, "persistent": True, "chains": 10},
        "train__clip_norm": 0.3,
    },
    "early stopping": {
        "data__validation": 0.1,
        "early_stopping": {"patience": 1, "min_delta": 0.1},
        "train__epochs": 20,
    },
}


@pytest.fixture
def bursts(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the number of steps in each burst."""
    lengths = list[int]()
    commit = StepTransaction.commit

    def counted(transaction: StepTransaction) -> bool:
        lengths.append(transaction.step - transaction._first)
        return commit(transaction)

    monkeypatch.setattr(StepTransaction, "commit", counted)
    return lengths


@pytest.mark.parametrize("name", RECIPES)
async def test_bursts_are_bit_identical_to_pushed_steps(
    name: str, bursts: list[int], tmp_path: Path
) -> None:
    recipe = recipe_of(**RECIPES[name])
    pushed, expected = await train(recipe, tmp_path / "pushed", shards=1, workers=1, device="auto")
    assert not bursts
    alone, weights = await train(recipe, tmp_path / "alone", both=1, device="auto")
    assert sum(bursts) > alone.steps // 2
    assert weights.tobytes() == expected.tobytes()
    assert (alone.status, alone.steps, alone.loss) == ("done", pushed.steps, pushed.loss)
    assert (alone.test_loss, alone.stopped_because) == (pushed.test_loss, pushed.stopped_because)


@pytest.mark.parametrize(
    ("value", "error"),
    [(np.nan, "of step 13 contained NaN"), (3e38, "step 13 of table"), (1e30, "step 13 of table")],
    ids=["gradient", "sum", "update"],
)
async def test_run_ends_at_the_step_that_is_not_finite(
    value: float, error: str, bursts: list[int], tmp_path: Path
) -> None:
    def spoil(compute: Any) -> Any:
        gradient = compute.gradient

        def spoiled(*arguments: Any) -> StepResult:
            result = gradient(*arguments)
            out, info = arguments[-2:]
            if info.step == 13:
                out[3] = value
            return StepResult(result.examples, result.sums)

        compute.gradient = spoiled
        compute.checks_finite = False
        return compute

    recipe = recipe_of(train__optimizer="adam", train__microbatches=2)
    result, _ = await train(recipe, tmp_path, both=1, wrap={"peer-0": spoil})
    assert bursts
    assert (result.status, result.steps) == ("failed", 13)
    assert error in str(result.error)
