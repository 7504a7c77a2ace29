"""Many asynchronous workers learn what one does, with the same recipe."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.training.result import Result
from tests.harness.cluster import recipe_of, train

ONE_SLICE = {"cluster": {"min_slice_bytes": 1 << 20, "timeout": 30.0}}


async def compare(
    directory: Path, workers: int, changes: dict[str, Any] | None = None, **keys: Any
) -> tuple[Result, Result]:
    """Return the results of one synchronous worker, and of ``workers`` in SSP or with ``changes``."""
    keys |= ONE_SLICE
    changes = changes or {"consistency": "ssp", "staleness": 1}
    one, _ = await train(recipe_of(**keys), directory / "one", both=1)
    many, _ = await train(
        recipe_of(**keys | changes), directory / "many", shards=1, workers=workers
    )
    assert (many.status, many.examples, many.repeated_examples) == ("done", one.examples, 0)
    return one, many


async def test_an_example_counts_on_twelve_workers_as_on_one(tmp_path: Path) -> None:
    settings = {"epochs": 5, "batch_size": 32, "optimizer": "sgd", "learning_rate": 0.05}
    one, many = await compare(tmp_path, 12, train=settings)
    assert 0.7 < many.test_loss / one.test_loss < 1.4, "at a third of the weight, the loss doubles"


async def test_a_high_rate_is_lowered_until_the_workers_stay_together(tmp_path: Path) -> None:
    model = {"layers": [{"units": 32}, {"units": 32}, {}], "init": "he"}
    rate = [[0, 0.15], [180, 0.01]]
    settings = {"epochs": 5, "batch_size": 32, "learning_rate": rate, "momentum": 0.9}
    one, many = await compare(tmp_path, 8, model=model, train=settings)
    assert min(one.accuracy, many.accuracy) > 0.8
    assert 0 < many.drift < 1
    assert 1 / 8 <= many.rate_factor <= 1


async def test_a_linear_model_learns_from_weights_of_zero(tmp_path: Path) -> None:
    settings = {"epochs": 8, "batch_size": 64, "learning_rate": 0.1, "momentum": 0.9}
    one, many = await compare(tmp_path, 4, model={"layers": [{}], "init": "zero"}, train=settings)
    assert many.accuracy > one.accuracy - 0.06


@pytest.mark.parametrize(("optimizer", "rate"), [("adam", 0.003), ("sgd", 0.02)])
async def test_a_rare_class_with_its_weight_is_learned(
    tmp_path: Path, optimizer: str, rate: float
) -> None:
    rng = np.random.default_rng(0)
    for name, rows, share in ("train", 8000, 0.004), ("test", 2000, 0.5):
        y = (rng.random(rows) < share).astype(np.int64)
        np.savez(tmp_path / name, x=(rng.normal(size=(rows, 8)) + y[:, None]).astype("f4"), y=y)
    data = {"path": str(tmp_path / "train.npz"), "test_path": str(tmp_path / "test.npz")}
    settings = {"epochs": 3, "optimizer": optimizer, "learning_rate": rate}
    settings |= {"batch_size": 64, "class_weights": "balanced"}
    model = {"layers": [{"units": 16}, {}]}
    one, many = await compare(tmp_path, 4, data=data, model=model, train=settings)
    assert one.accuracy > 0.8
    assert many.accuracy > one.accuracy - 0.05


async def test_stale_gradients_bear_the_recipes_momentum(tmp_path: Path) -> None:
    """With that momentum unchanged, they end near chance."""
    settings = {"epochs": 10, "batch_size": 32, "learning_rate": 0.04, "momentum": 0.9}
    _, many = await compare(tmp_path, 8, {"mode": "hogwild"}, train=settings)
    assert many.accuracy > 0.5


async def test_stale_gradients_at_a_modest_rate_count_as_in_bsp(tmp_path: Path) -> None:
    settings = {"epochs": 5, "batch_size": 32, "learning_rate": 0.005, "momentum": 0.9}
    one, many = await compare(tmp_path, 4, {"mode": "hogwild"}, train=settings)
    assert many.test_loss < 1.5 * one.test_loss, "at a quarter of the step, the loss doubles"


async def test_adagrad_settles_although_bsp_resets_it(tmp_path: Path) -> None:
    settings = {"epochs": 10, "batch_size": 32, "optimizer": "adagrad", "learning_rate": 0.2}
    one, many = await compare(tmp_path, 1, {"mode": "iterative_reduce"}, train=settings)
    assert many.loss < 1.5 * one.loss
