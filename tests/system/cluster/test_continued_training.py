"""A model that is trained again each day keeps its state, and does not get worse for it."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.api.in_process import _Runner
from nodes.builtin.api.library import TrainResult
from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from paramserver.checkpoint import OptimizerState, load_latest
from paramserver.training import Plan, Resume
from tests.harness.tables import csv_text


def train(data: Path, name: str, base: str | None = None, **keys: Any) -> TrainResult:
    """Train the run ``name`` beside the data, from the run ``base`` if one is given."""
    keys |= {"model.weights": str(data.parent / base)} if base else {}
    keys |= {"output": data.parent / name, "progress": False, "device": "numpy", "peers": 1}
    with _Runner(data, **keys) as runner:
        return runner.train()


def write(path: Path, users: Any, ads: Any, clicked: Any) -> Path:
    path.write_text(csv_text({"user_id": users, "ad_id": ads, "clicked": clicked.astype(int)}))
    return path


def visitors(directory: Path, day: int) -> Path:
    """Write 200 rows of 10 ads, and of 50 users who come only on this day."""
    rows = np.arange(200)
    return write(directory / f"visitors{day}.csv", 50 * day + rows % 50, rows % 10, rows % 3 == 0)


def linear(batch_size: int = 200, epochs: int = 1, **layer: Any) -> dict[str, Any]:
    """Return the keys of a linear model that trains on all rows, at constant rates."""
    return {
        "model.layers": [{"name": "linear", "type": "sparse_linear", **layer}],
        "data.sparse": True,
        "data.test": 0,
        "data.validation": 0,
        "batch_size": batch_size,
        "epochs": epochs,
        "learning_rate": 0.05,
    }


@pytest.mark.parametrize("optimizer", ["adagrad", "adam", "ftrl"])
def test_three_runs_equal_one_of_as_many_steps(tmp_path: Path, optimizer: str) -> None:
    data = visitors(tmp_path, 0)
    layer = {"optimizer": {"name": optimizer}, "admit_after": 3}
    whole = train(data, "whole", **linear(epochs=6, **layer)).model
    train(data, "a", **linear(epochs=2, **layer))  # leaves only admission counts
    train(data, "b", "a", **linear(epochs=2, **layer), train__row_slices=3)
    parts = train(data, "c", "b", **linear(epochs=2, **layer)).model
    assert len(parts.rows["linear"]) == 60
    np.testing.assert_allclose(parts.weights, whole.weights, rtol=1e-3)
    for ours, expected in zip(
        parts.rows["linear"].arrays, whole.rows["linear"].arrays, strict=True
    ):
        np.testing.assert_allclose(ours, expected, rtol=1e-3, atol=1e-6)


def test_rows_age_across_runs(tmp_path: Path) -> None:
    counts = []
    keys = linear(epochs=2, expire_after=3)
    for day in range(4):
        result = train(visitors(tmp_path, day), f"v{day}", f"v{day - 1}" if day else None, **keys)
        counts.append(len(result.model.rows["linear"]))
    assert counts == [60, 110, 110, 110]


def test_the_state_survives_a_file_and_a_resume(tmp_path: Path) -> None:
    data = visitors(tmp_path, 0)
    keys = linear(epochs=2, expire_after=9)
    train(data, "a", **keys)
    settings = train(data, "b", "a", **keys).settings
    checkpoint = load_latest(tmp_path / "b")
    table = checkpoint.spec.table
    state = OptimizerState.copy_from(checkpoint, table.rows, ["linear"], dense=True)
    state.write(tmp_path / "state")  # as for a detached run
    copy = OptimizerState.read(tmp_path / "state")
    assert (copy.steps, [*copy.rows]) == ({"": 4, "linear": 4}, ["linear/stamps", "linear/state"])
    np.testing.assert_array_equal(copy.dense, state.dense)

    recipe = Recipe.model_validate(settings)
    plan = Plan(
        RecipeTask(recipe, load_dataset(recipe.data)), "b", 1.0, 2, resume=Resume(checkpoint)
    )
    assert plan.spec(workers=1, min_workers=1, min_shards=1).table == table


def test_a_run_says_which_state_it_cannot_keep(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = visitors(tmp_path, 0)
    train(data, "a", **linear())

    def warnings(name: str, base: str, **keys: Any) -> str:
        capsys.readouterr()
        train(data, name, base, **linear(**keys))
        return capsys.readouterr().err

    assert "starts over" not in warnings("same", "a")
    assert "layer linear, as that run used adagrad" in warnings(
        "b", "a", optimizer={"name": "adam"}
    )
    assert "train.batch_size = 200" in warnings("c", "a", batch_size=100)
    shutil.copy(tmp_path / "a/model.safetensors", tmp_path / "copy.safetensors")
    assert "optimizer state starts over" in warnings("d", "copy.safetensors")
    train(visitors(tmp_path, 1), "other", **linear())
    shutil.copy(tmp_path / "a/model.safetensors", tmp_path / "other")
    assert "not those of a run of this model" in warnings("e", "other")
    for file in load_latest(tmp_path / "a").directory.glob("*.safetensors"):
        file.write_bytes(b"damaged")
    assert "optimizer state starts over" in warnings("f", "a")


def test_daily_training_improves_the_model(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    keenness = rng.normal(size=1500)
    appeal = rng.normal(0, 0.7, 100)

    def clicks(name: str, rows: int) -> Path:
        users = rng.integers(1500, size=rows)
        ads = rng.integers(100, size=rows)
        clicked = keenness[users] + appeal[ads] > rng.logistic(size=rows)
        return write(tmp_path / name, users, ads, clicked)

    results = [train(clicks("month.csv", 15_000), "d0")]
    results += [train(clicks(f"{day}.csv", 1000), f"d{day}", f"d{day - 1}") for day in (1, 2, 3)]
    future = clicks("future.csv", 20_000)
    losses: Any = [
        paramserver.evaluate(one.model, future, device="numpy")["loss"] for one in results
    ]
    assert losses[-1] < losses[0] == max(losses)

    # The starting model is the best if all that a run learns is harmful.
    rate = {"model.layers.0.optimizer.learning_rate": 10.0}
    harmed = train(clicks("4.csv", 1000), "d4", "d3", data__validation=0.3, **rate)
    assert harmed.restored_epoch == 0
    np.testing.assert_array_equal(harmed.model.predict(future), results[-1].model.predict(future))


@pytest.mark.parametrize("kind", ["linear", "wide and deep", "multilabel", "balanced"])
def test_unknown_ids_get_the_base_rate(tmp_path: Path, kind: str) -> None:
    rng = np.random.default_rng(0)
    table: dict[str, Any] = {name: rng.integers(60, size=4000) for name in ("user_id", "ad_id")}
    table |= {"price": rng.normal(size=4000).round(2)} if kind == "wide and deep" else {}
    labels = ["bought", "clicked"] if kind == "multilabel" else ["clicked"]
    table |= {name: rng.permutation(np.arange(4000) < 140).astype(int) for name in labels}
    (data := tmp_path / "rare.csv").write_text(csv_text(table))
    keys = {"data.task": "multilabel"} if kind == "multilabel" else {}
    keys |= {"train.class_weights": "balanced"} if kind == "balanced" else {}
    model = train(data, "run", label=labels, epochs=2, data__sparse=True, **keys).model
    new = model.predict([{"user_id": 999, "ad_id": 999, "price": 0.0}])[0, -1]
    assert new == pytest.approx(0.5 if kind == "balanced" else 0.035, rel=0.25)
