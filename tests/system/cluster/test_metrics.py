"""Test set metrics: accumulated by the workers and merged by the driver."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.inference.evaluation import evaluate_model
from nodes.builtin.inference.trained import load
from nodes.builtin.worker.compute import ModelCompute
from paramserver.training.task import StepResult
from tests.harness.cluster import recipe_of, train


async def test_metrics_are_bit_identical_for_any_worker_count(tmp_path: Path) -> None:
    found = []
    for number, workers in enumerate([1, 3]):
        recipe = recipe_of(train__microbatches=3, data__test=0.7)  # two ranges of test data
        directory = tmp_path / str(number)
        result, _ = await train(recipe, directory, shards=1, workers=workers)
        assert result.metrics is not None
        found.append(result.metrics)
    assert found[0] == found[1]
    assert found[0]["accuracy"] == result.accuracy
    assert found[0]["loss"] == pytest.approx(result.test_loss)
    data = load_dataset(recipe.data)
    model = evaluate_model(
        load(directory), (data.test.features(), data.test.labels()), device="numpy"
    )
    assert found[0] == {name: _near(model[name]) for name in found[0]}


def _near(value: Any) -> Any:
    return pytest.approx(value, rel=1e-5) if isinstance(value, float) else value


async def test_regression_metrics_use_the_target_units(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    lines = [f"{one},{one * one % 7},{1000 + 5 * one}" for one in range(200)]
    path.write_text("a,b,y\n" + "\n".join(lines))
    recipe = recipe_of(
        data={"path": str(path), "task": "regression"}, model={"layers": [{}]}, train__epochs=20
    )
    result, _ = await train(recipe, tmp_path / "run", shards=1, workers=2)
    assert (result.accuracy, "accuracy" in result.history) == (None, False)
    assert result.metrics["r2"] > 0.9
    assert 0.0 < result.metrics["mae"] < 100.0
    assert result.metrics["loss"] == pytest.approx(result.test_loss, rel=1e-4)


async def test_missing_metric_state_falls_back_to_loss_and_accuracy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    evaluate = ModelCompute.evaluate

    def without_metric_state(self: ModelCompute, *where: Any) -> StepResult:
        one = evaluate(self, *where)
        return StepResult(one.examples, one.sums, one.finite)

    monkeypatch.setattr(ModelCompute, "evaluate", without_metric_state)
    result, _ = await train(recipe_of(train__epochs=1), tmp_path, shards=1, workers=1)
    assert (result.status, list(result.metrics)) == ("done", ["loss", "accuracy"])
    assert result.accuracy is not None
    assert "detailed test metrics: no worker reported statistics" in caplog.text
