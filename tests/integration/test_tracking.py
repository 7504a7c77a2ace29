"""TensorBoard's and MLflow's own readers return a run's curves."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver.monitor.tracking.curves import Points
from paramserver.monitor.tracking.tensorboard_writer import TensorBoardWriter
from tests.harness.process import run

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

TRACKING = ("--set", "tracking.tensorboard=logs", "--set", "tracking.mlflow=iris")
READ_MLFLOW = """
import json, mlflow

client = mlflow.MlflowClient()
runs = mlflow.search_runs(search_all_experiments=True, output_format="list")
print(json.dumps([
    {
        "name": run.info.run_name, "status": run.info.status,
        "params": run.data.params, "tags": run.data.tags,
        "curves": {
            key: sorted([m.step, m.value] for m in client.get_metric_history(run.info.run_id, key))
            for key in run.data.metrics
        },
    }
    for run in runs
]))
"""


def read_mlflow(uri: str) -> list[dict[str, Any]]:
    """Read all runs in another process, because importing MLflow changes this one's logging."""
    env = {**os.environ, "MLFLOW_TRACKING_URI": uri, "MLFLOW_DISABLE_TELEMETRY": "true"}
    return list(json.loads(subprocess.check_output([sys.executable, "-c", READ_MLFLOW], env=env)))


def read_tensorboard(directory: Path, tag: str) -> list[list[float]]:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    return [[one.step, one.value] for one in EventAccumulator(str(directory)).Reload().Scalars(tag)]


def train(*arguments: str, cwd: Path, **env: str) -> tuple[dict[str, Any], str]:
    options = ("--json", "--device", "numpy", "--peers", "1")
    done = run("paramserver", "train", *arguments, *options, cwd=cwd, seconds=240, **env)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


def test_tensorboard_and_mlflow_return_the_curves_of_a_resumed_run(tmp_path: Path) -> None:
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    assert read_mlflow(uri) == []  # this creates the database
    first = ("iris-mlp", "--output", "run", "--epochs", "3", "--set", "data.validation=0.2")
    _, before = train(*first, *TRACKING, cwd=tmp_path, MLFLOW_TRACKING_URI=uri)
    result, after = train("--resume", "run", "--epochs", "5", cwd=tmp_path, MLFLOW_TRACKING_URI=uri)
    assert "lacks points" not in before + after
    assert "mlflow." not in before + after, "no log lines"

    (logged,) = read_mlflow(uri)
    history = result["history"]
    assert (logged["name"], logged["status"]) == (result["run"], "FINISHED")
    assert (logged["params"]["train.epochs"], logged["tags"]["resumed.train.epochs"]) == ("3", "5")
    assert history["epoch"] == [1, 2, 3, 4, 5]
    logs = tmp_path / "logs" / result["run"]
    for tag, column in (("train/loss", "loss"), ("validation/accuracy", "val_accuracy")):
        expected = np.transpose([history["step"], history[column]])
        np.testing.assert_allclose(logged["curves"][tag], expected)
        np.testing.assert_allclose(read_tensorboard(logs, tag), expected, rtol=1e-6)
    tested = pytest.approx([result["steps"], result["accuracy"]])
    assert logged["curves"]["test/accuracy"][-1] == tested
    assert read_tensorboard(logs, "test/accuracy")[-1] == tested
    assert not any(b"mlflow.db" in path.read_bytes() for path in tmp_path.glob("run/**/*.*"))


def test_broken_trackers_cost_one_warning_each(tmp_path: Path) -> None:
    (tmp_path / "logs").touch()
    env = {
        "MLFLOW_TRACKING_URI": "http://me:hunter2@127.0.0.1:1",
        "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "1",
    }
    result, errors = train("iris-mlp", "--epochs", "3", *TRACKING, cwd=tmp_path, **env)
    assert result["status"] == "done"
    assert (errors.count("TensorBoard lacks"), errors.count("MLflow lacks")) == (1, 1)
    assert not any(word in errors for word in ("Traceback", "Retrying", "hunter2"))


def test_tensorboard_discards_the_points_after_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def points(step: int, loss: float, rewinds: bool = False) -> Points:
        return Points(step, 0.0, {"loss": loss}, rewinds)

    TensorBoardWriter(tmp_path, 0).write([points(10, 1), points(20, 1), points(30, 1)])
    monkeypatch.setattr("time.time_ns", lambda: 10**18)  # the clock is set back
    TensorBoardWriter(tmp_path, 10).write([points(25, 2), points(40, 2), points(40, 3, True)])
    assert read_tensorboard(tmp_path, "loss") == [[10, 1], [25, 2], [40, 3]]


def test_runner_trains_on_a_pytorch_data_loader(tmp_path: Path, rng: np.random.Generator) -> None:
    import torch
    from torch.utils.data import DataLoader, TensorDataset

    y = np.arange(300) % 3
    x = (rng.normal(size=(300, 3)) + 10 * np.eye(3)[y]).astype(np.float32)
    loader = DataLoader(TensorDataset(torch.tensor(x, requires_grad=True), torch.tensor(y)), 32)
    with paramserver.Runner(loader, output=tmp_path, device="numpy", peers=1, epochs=20) as runner:
        result = runner.train()
    assert (result.model.predict_classes(x) == y).mean() > 0.95
