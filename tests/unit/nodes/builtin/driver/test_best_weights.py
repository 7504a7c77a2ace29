"""Restoring the weights of the best validation."""

import json
from pathlib import Path

import numpy as np
import pytest

import paramserver
from nodes.builtin.driver.best_weights import restore_best_weights
from nodes.builtin.models.file import MODEL_FILE
from paramserver.training.driver.best_model import BEST_FILE, VALIDATION_KEY
from paramserver.training.result import Result
from tests.harness.cluster import plan_of, recipe_of


@pytest.mark.parametrize("saved", [True, False])
async def test_the_model_and_its_metrics_are_those_of_the_best_weights(
    tmp_path: Path, saved: bool
) -> None:
    task = plan_of(recipe_of(data__validation=0.1, early_stopping__restore_best=True)).task
    assert task.spec("run", 1, None).test_examples == 0, "workers would test the last weights"
    best = task.model.initial_weights(1)
    last = task.model.initial_weights(2)
    task.save(tmp_path / MODEL_FILE, last, {})
    if saved:
        task.save(tmp_path / BEST_FILE, best, {VALIDATION_KEY: json.dumps({"epoch": 3})})
    result = Result("run", "recipe")
    await restore_best_weights(task, result, tmp_path)
    np.testing.assert_array_equal(task.load(tmp_path / MODEL_FILE), best if saved else last)
    assert result.restored_epoch == (3 if saved else None)
    evaluated = paramserver.evaluate(tmp_path, device="numpy")
    assert result.test_loss == pytest.approx(evaluated["loss"], rel=1e-5)
    assert result.accuracy == evaluated["accuracy"]
    assert result.metrics["warnings"] == evaluated["warnings"] != []
