"""How well `train --follow` predicts each next day with its defaults, beside Vowpal Wabbit."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.special import expit
from sklearn.metrics import log_loss, roc_auc_score

import paramserver
from paramserver.checkpoint import VersionReader
from tests.harness.process import Running
from tests.harness.tables import csv_text

Table = dict[str, Any]
VOWPAL_OPTIONS = (
    *(f"-l {rate}" for rate in (0.5, 1, 2)),
    *(f"--adaptive -l {rate}" for rate in (0.3, 0.5)),
    *(f"--ftrl --ftrl_alpha {a} --ftrl_beta {b}" for a, b in ((0.5, 0.5), (0.7, 0.5), (1, 1))),
)
"""Vowpal Wabbit gets the best of these in hindsight. The first is its default."""


def movietweetings(data_dir: Path) -> list[Table]:
    """Return the earlier half of the ratings, up to a midnight, and then each later day."""
    lines = (data_dir / "movietweetings/ratings.dat").read_text().splitlines()
    rows = np.array([line.split("::") for line in lines]).astype(np.int64)
    rows = rows[np.argsort(rows[:, 3], kind="stable")]
    days = rows[:, 3] // 86400
    parts = np.split(rows, days.searchsorted(np.unique(days[len(days) // 2 :])))
    return [
        {"user": part[:, 0], "film": part[:, 1], "liked": (part[:, 2] >= 8).astype(int)}
        for part in parts
    ]


def vowpal_predictions(tables: list[Table], options: str) -> Any:
    """Predict all rows of each table but the first, before learning any of them."""
    vowpal = pytest.importorskip("vowpalwabbit")
    learner = vowpal.Workspace(f"--loss_function logistic -b 22 --quiet {options}")
    logits: list[float] = []
    for index, table in enumerate(tables):
        rows = [f"|u {u} |f {f}" for u, f in zip(table["user"], table["film"], strict=True)]
        if index:
            logits += map(learner.predict, rows)
        for liked, row in zip(table["liked"], rows, strict=True):
            learner.learn(f"{2 * liked - 1} {row}")
    learner.finish()
    return expit(logits)


@pytest.mark.long  # `test_live_model_tutorial` checks the defaults' predictions on a few files
@pytest.mark.usefixtures("no_orphans")
def test_daily_ratings(tmp_path: Path, data_dir: Path) -> None:
    tables = movietweetings(data_dir)
    events = tmp_path / "events"
    output = tmp_path / "run"
    events.mkdir()
    for day, table in enumerate(tables):
        (events / f"day-{day}.csv").write_text(csv_text(table))
    command = "train", "events", "--label", "liked", "--follow", "--output", "run"
    # The guard must hold back these copies, and no real day.
    large = [day for day, table in enumerate(tables[:-1]) if day > 5 and len(table["liked"]) >= 800]
    assert large
    for day in large:
        for fault, liked in (
            ("flipped", 1 - tables[day]["liked"]),
            ("zero", 0 * tables[day]["liked"]),
        ):
            bad = csv_text(tables[day] | {"liked": liked})
            (events / f"day-{day - 1}x-{fault}.csv").write_text(bad)
    keep_all = f"--set=checkpoint.keep_versions={len(tables)}"
    reader = VersionReader(output)
    with Running("paramserver", *command, keep_all, cwd=tmp_path) as training:
        training.wait_until(lambda: f"version {len(tables)}" in training.stderr, 600)
        training.process.terminate()
        training.process.wait(60)

    scores = {listed.version.file: listed.version.score for listed in reader.list()}
    assert training.stderr.count("runs review`: ") == 2 * len(large)
    predictions = []
    for day, table in enumerate(tables[1:], 1):  # version N has learned the days before day N
        name = f"day-{day}.csv"
        predictions.append(paramserver.load(output, version=day).predict(events / name)[:, 1])
        loss = log_loss(table["liked"], predictions[-1], labels=[0, 1])
        assert scores[name]["loss"] == pytest.approx(loss, abs=1e-4)
    labels = np.concatenate([table["liked"] for table in tables[1:]])

    def report(name: str, probabilities: Any) -> tuple[float, float]:
        loss = log_loss(labels, probabilities)
        auc = roc_auc_score(labels, probabilities)
        print(f"{name}: ROC AUC {auc:.4f}, log loss {loss:.4f}")
        return loss, auc

    loss, auc = report("paramserver", np.concatenate(predictions))
    best, _ = min(report(f"vw {one}", vowpal_predictions(tables, one)) for one in VOWPAL_OPTIONS)
    assert auc >= 0.78
    assert loss <= best + 0.01
