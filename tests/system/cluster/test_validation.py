"""Distributed validation: exact merging of metrics, the best model, and early stopping."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.training.driver.best_model import BEST_FILE, read_validation
from tests.harness.cluster import recipe_of, train


@pytest.mark.parametrize("consistency", ["bsp", pytest.param("ssp", marks=pytest.mark.long), "asp"])
async def test_early_stopping(tmp_path: Path, consistency: str) -> None:
    recipe = recipe_of(
        consistency=consistency,
        train__epochs=200,
        train__learning_rate=0.1,
        train__optimizer="sgd",
        data__validation=0.2,
        early_stopping={"patience": 2, "metric": "accuracy"},
    )
    result, _ = await train(recipe, tmp_path, shards=1, workers=2)
    assert (result.status, result.error) == ("done", None)
    assert "early stopping: validation accuracy has not improved" in str(result.stopped_because)
    assert result.validation is not None
    best = result.validation["best"]
    last = result.validation["last"]
    assert last["epoch"] == result.epochs == best["epoch"] + 2 < 200
    assert last["metrics"]["accuracy"] <= best["metrics"]["accuracy"]
    assert result.examples == result.epochs * 1151  # full epochs of 80 % of 1438
    assert (result.accuracy or 0.0) > 0.8, "the test data are evaluated at the end"


async def test_validation_is_bit_identical_on_any_topology_and_keeps_the_best_model(
    tmp_path: Path,
) -> None:
    seen: list[Any] = []
    for number, (shards, workers) in enumerate([(1, 1), (2, 3)]):
        recipe = recipe_of(
            train__epochs=6,
            train__microbatches=3,
            train__learning_rate=0.5,
            data__validation=0.3,
            early_stopping={"metric": "accuracy"},
        )
        directory = tmp_path / str(number)
        directory.mkdir()
        result, weights = await train(
            recipe, directory, shards=shards, workers=workers, device="auto"
        )
        tensors = load_file(directory / BEST_FILE)
        best = np.concatenate([tensors[name].ravel() for name in sorted(tensors)])
        assert result.validation is not None
        for place in (directory, Path(str(result.checkpoint))):
            assert read_validation(place / BEST_FILE) == result.validation["best"]
        seen.append((result.validation, result.test_loss, best.tobytes(), weights.tobytes()))
    assert seen[0] == seen[1]
