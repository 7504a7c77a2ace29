"""Local training: each push carries the weight delta or average after several local steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import permutation
from paramserver.scheduler.machine.table.run import TableRun
from tests.harness.cluster import plan_of, recipe_of, train
from tests.harness.computes import Poisoned

PRETRAINED = {
    "model": {"layers": [{"units": 16, "activation": "sigmoid"}] * 2 + [{}]},
    "pretrain": {"method": "autoencoder", "epochs": 1},
}


@pytest.mark.parametrize("sections", [{}, PRETRAINED], ids=["plain", "pretrained"])
async def test_a_lone_ssp_worker_learns_what_bsp_does(tmp_path: Path, sections: Any) -> None:
    """Its schedule and its optimizer follow the phases, although an epoch's last push is short."""
    settings = {"epochs": 2, "batch_size": 64, "learning_rate": [[0, 0.05], [27, 0.01]]}
    weights = {}
    for consistency in ("bsp", "ssp"):
        recipe = recipe_of(consistency=consistency, staleness=0, train=settings, **sections)
        _, weights[consistency] = await train(
            recipe, tmp_path / consistency, shards=2, workers=1, device="auto"
        )
    np.testing.assert_allclose(weights["ssp"], weights["bsp"], atol=1e-5)


@pytest.mark.parametrize(
    ("mode", "consistency", "shards"),
    [
        ("gradient", "bsp", 2),
        ("gradient", "ssp", 1),
        ("gradient", "ssp", 2),
        ("delta", "bsp", 1),
        ("delta", "asp", 1),
    ],
)
async def test_operators_learning_rate_acts_like_the_recipes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, consistency: str, shards: int
) -> None:
    async def weights(name: str, **settings: Any) -> np.ndarray:
        steps = {"epochs": 1, "batch_size": 200, "local_steps": 1 if mode == "gradient" else 2}
        recipe = recipe_of(mode=mode, consistency=consistency, staleness=0, train=steps | settings)
        result, found = await train(recipe, tmp_path / name, shards=shards, workers=1)
        assert result.status == "done"
        return found

    def start_at_another_rate(run: TableRun, now: float) -> None:
        run.set_learning_rate(0.03, now)
        start(run, now)

    expected = await weights("recipe", learning_rate=0.03)
    start = TableRun.start_training
    monkeypatch.setattr(TableRun, "start_training", start_at_another_rate)
    found = await weights("operator", learning_rate=[[0, 0.1], [2, 0.2]], warmup=3)
    # In ASP, the timing of the exchanges decides which steps are added first, and so the rounding.
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-6 if consistency == "asp" else 0)


async def test_diverged_local_training_is_reported(tmp_path: Path) -> None:
    recipe = recipe_of(train={"local_steps": 3})
    result, _ = await train(
        recipe,
        tmp_path,
        both=1,
        wrap={"peer-0": lambda compute: Poisoned(compute, reports_nan=True)},
    )
    assert result.status == "failed"
    assert "its local training on microbatch 0 of step 0 contained NaN or infinity" in str(
        result.error
    )


async def test_iterative_reduce_averages_ten_local_models(tmp_path: Path) -> None:
    # 100 examples, 10 for each of 10 workers; their results are averaged and broadcast.
    rng = np.random.default_rng(1)
    x = rng.standard_normal((100, 3)).astype(np.float32)
    y = rng.standard_normal(100)
    np.savez(tmp_path / "data.npz", x=x, y=y.astype(np.float32))
    recipe = recipe_of(
        mode="iterative_reduce",
        model={"layers": [{}]},
        data={
            "path": str(tmp_path / "data.npz"),
            "task": "regression",
            "standardize": False,
            "standardize_target": False,
            "test": 0.0,
        },
        train={
            "epochs": 1,
            "batch_size": 100,
            "microbatches": 10,
            "optimizer": "sgd",
            "local_steps": 1,
        },
    )
    _, found = await train(recipe, tmp_path / "run", shards=1, workers=2)
    first = plan_of(recipe).task.model.initial_weights(1).astype(float)
    learned = []
    for rows in permutation(1, 0, 100).reshape(10, 10):
        errors = x[rows] @ first[:3] + first[3] - y[rows]
        gradient = [*(2 * errors @ x[rows] / 10), 2 * errors.mean()]
        learned.append(first - 0.1 * np.array(gradient))
    np.testing.assert_allclose(found, np.mean(learned, axis=0), rtol=1e-5, atol=1e-6)
