"""A row with a sample weight of 2 counts as two rows, on any number of workers."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.recipe.loading import load_recipe
from tests.harness.cluster import train
from tests.unit.nodes.builtin.driver.test_labels import write_rows

ROWS = 90


@pytest.mark.parametrize("kind", ["regression", "classification", "multilabel", "sparse", "npz"])
async def test_weights_equal_repeated_rows_in_full_batches(
    tmp_path: Path, rng: np.random.Generator, kind: str
) -> None:
    a, b, noise = rng.normal(size=(3, ROWS))
    weights = np.where(a > 0, 2, 1) * (np.arange(ROWS) > 2)  # so the weights shift every mean
    y: Any = 5 + a + b + noise
    keys: dict[str, Any] = {"data.test": 0.0, "data.validation": 0.0, "data.task": "regression"}
    keys |= {
        "train.epochs": 5,
        "train.optimizer": "sgd",
        "train.learning_rate": 0.2,
        "train.l1": 0.0,
    }
    keys["model.layers"] = [{"units": 4, "activation": "tanh"}, {}]
    if kind == "classification":
        y = 1 * (y > 6)
        keys["data.task"] = kind
        keys["train.class_weights"] = "balanced"
    elif kind == "multilabel":
        y = 1 * np.stack([y > 5, b > 0], 1)
        keys["data.task"] = kind
    elif kind == "sparse":
        layer = {"type": "sparse_linear", "optimizer": {"name": "sgd", "learning_rate": 0.2}}
        keys |= {"data.sparse": True, "model.layers": [layer]}
    columns = {"a": a, "b": b, "city": np.array(["Oslo", "Lima", "Pune"] * (ROWS // 3)), "y": y}

    async def run(name: str, rows: Any, extra: dict[str, Any], workers: int) -> tuple[Any, float]:
        given = keys | {"train.batch_size": int(np.count_nonzero(weights[rows]))}
        if kind == "npz":
            np.savez(path := tmp_path / f"{name}.npz", x=np.c_[a, b][rows], y=y[rows], **extra)
        else:
            table = extra | {column: values[rows] for column, values in columns.items()}
            path = write_rows(tmp_path / f"{name}.jsonl", table)
            given |= {f"data.{column}": column for column in extra}
        recipe = load_recipe(path, flags=given, environ={}).config
        result, _ = await train(recipe, tmp_path / name, both=workers)
        x = np.c_[a, b] if kind == "npz" else {"a": a, "b": b, "city": columns["city"]}
        return paramserver.load(tmp_path / name).predict(x), result.loss

    expected, loss = await run("repeated", np.repeat(np.arange(ROWS), weights), {}, 1)
    for workers in (1, 3):
        found = await run(f"on{workers}", np.arange(ROWS), {"sample_weight": weights}, workers)
        np.testing.assert_allclose(found[0], expected, atol=1e-4)
        assert found[1] == pytest.approx(loss, rel=1e-4)
