"""Searches on local peers."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import signal
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import paramserver
from paramserver.errors import UserError
from tests.harness.process import ROOT, THROTTLED_ENV, Hold, Running, run
from tests.harness.searches import check_finished, training

pytestmark = pytest.mark.usefixtures("no_orphans")

SEARCH = ("paramserver", "search", "--json", "--output", "out")


@pytest.mark.timeout(300)
def test_interrupted_grid_resumes_and_its_best_recipe_reproduces(tmp_path: Path) -> None:
    out = tmp_path / "out"
    grid = ("iris", "--over", "train.learning_rate=0.02,1e30", "--peers", "1")
    hold = Hold(tmp_path, 20)
    with Running(*SEARCH, *grid, cwd=tmp_path, **THROTTLED_ENV, **hold.env) as running:
        running.wait_until(lambda: bool(training(out)), 120)
        running.signal(signal.SIGINT)
        code, result = running.finish()
    assert (code, result["status"]) == (-signal.SIGINT, "stopped"), running.stderr
    assert "Traceback" not in running.stderr
    assert running.stderr.count("stopping gracefully") == 1

    done = run(
        *shlex.split(result["resume"]), "--parallel", "2", "--json", cwd=tmp_path, seconds=120
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert [row["status"] for row in result["trials"]] == ["done", "failed"]
    assert "diverged" in result["trials"][1]["error"]
    check_finished(out, result, 2)


@pytest.mark.long
def test_killed_peers_and_a_killed_search_change_nothing(tmp_path: Path) -> None:
    out = tmp_path / "out"
    grid = (
        str(ROOT / "examples/pumps.csv"),
        "--over",
        "model.layers.0.units=8,16",
        "--epochs",
        "8",
    )
    options = ("--metric", "accuracy", "--set", "checkpoint.every=0.5")
    with Running(*SEARCH, *grid, *options, cwd=tmp_path, **THROTTLED_ENV) as running:
        running.wait_until(lambda: bool(running.children()), 120)
        for pid in running.children().values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        running.wait_until(lambda: any(out.glob("trials/*/checkpoints/log/*.ack")), 120)
        running.signal(signal.SIGKILL)
    assert "was killed by signal 9" in running.stderr
    done = run(*SEARCH[:3], "--resume", "out", "--peers", "1", cwd=tmp_path, seconds=240)
    assert done.returncode == 0, done.stderr
    check_finished(out, json.loads(done.stdout), 2)


@pytest.mark.long
def test_python_search_prunes_a_trial_that_cannot_learn(tmp_path: Path) -> None:
    found = paramserver.search(
        pd.read_csv(ROOT / "examples/pumps.csv"),
        {"train.learning_rate": [0.01, 0.005, 0.003, 0.0]},
        prune=True,
        label="state",
        epochs=30,
        early_stopping__patience=30,
        peers=1,
        device="numpy",
        output=tmp_path / "out",
    )
    assert [row["status"] for row in found.trials] == ["done", "done", "done", "pruned"]
    assert found.trials[-1]["train.learning_rate"] == 0
    assert (
        paramserver.evaluate(found.model, device="numpy")["accuracy"]
        == found.test_metrics["accuracy"]
    )
    assert paramserver.search(resume=tmp_path / "out").trials == found.trials


def test_a_sparse_search_ranks_by_roc_auc_and_names_the_key_that_matters(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    users, items = rng.integers(0, 40, (2, 1000))
    clicks = (rng.normal(size=40)[items] + rng.normal(0, 0.5, 1000) > 0).astype(int)
    path = tmp_path / "clicks.csv"
    pd.DataFrame({"user_id": users, "item_id": items, "click": clicks}).to_csv(path, index=False)
    found = paramserver.search(
        path,
        {"train.learning_rate": [1e-9, 1e-5]},
        metric="roc_auc",
        data__sparse=True,
        epochs=2,
        peers=1,
        device="numpy",
        output=tmp_path / "out",
    )
    assert (found.status, found.metric) == ("done", "roc_auc")
    scores = [row["score"] for row in found.trials]
    assert 1 > scores[0] >= scores[1] > 0.8
    assert found.test_metrics["roc_auc"] > 0.8
    unreached, idle = found.warnings
    assert "model.layers.0.optimizer.learning_rate" in unreached
    assert "less than 0.1%" in idle
    assert paramserver.search(resume=tmp_path / "out").trials == found.trials
    with pytest.raises(UserError, match="ranks by roc_auc"):
        paramserver.search(resume=tmp_path / "out", metric="loss")
