"""Sparse models from files and matrices to predictions, through a cluster."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import sparse

import paramserver
from nodes.builtin.inference.serving.predictor import Predictor
from paramserver.config.documents import to_toml
from tests.harness.process import environment, run
from tests.harness.tables import csv_text
from tests.system.process.test_documents import code_blocks

pytestmark = pytest.mark.usefixtures("no_orphans")

PAGE = "docs/how-to/sparse-features.md"


def train(directory: Path, *arguments: str) -> tuple[dict[str, Any], str]:
    """Return the result of `paramserver train`, and its messages."""
    command = ("paramserver", "train", *arguments, "--output", "run", "--json")
    done = run(*command, cwd=directory, seconds=600)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


def test_a_table_of_ids_trains_without_a_recipe(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    users = rng.integers(0, 2000, 12_000)
    shops = rng.integers(0, 4, 12_000)
    table = {
        "id": np.arange(len(users)),
        "user": users + 2**62,  # as floats, a thousand of them would be equal
        "shop": [f"shop {shop}" for shop in shops],
        "bought": users % 2,
    }
    (tmp_path / "log.csv").write_text(csv_text(table))
    result, messages = train(tmp_path, "log.csv", "--epochs", "2", "--peers", "1")
    assert messages.count("sparse model, with weights for each id or token in 'user', 'shop'") == 1
    assert messages.count("left out: column 'id'") == 1
    assert result["accuracy"] > 0.95
    model = paramserver.load(tmp_path / "run")
    rows = [{"user": int(user), "shop": "new"} for user in table["user"][:40]]
    expected = model.predict_classes(rows)
    assert (expected == table["bought"][:40]).mean() > 0.9
    (served,) = Predictor(model).predict([rows])
    assert isinstance(served, list)
    assert [row["class"] for row in served] == list(map(str, expected))


@pytest.mark.long
def test_a_scipy_matrix_trains_and_predicts(tmp_path: Path) -> None:
    rng = np.random.default_rng(2)
    columns = rng.integers(0, 300, (3000, 3))
    y = (columns % 2).sum(axis=1) // 2
    entries = np.ones(columns.size), columns.ravel() << 30, np.arange(0, columns.size + 1, 3)
    x = sparse.csr_array(entries, shape=(len(y), 1 << 40))
    paramserver.train((x[:2500], y[:2500]), output=tmp_path / "run", peers=1)
    model = paramserver.load(tmp_path / "run")
    assert (model.predict_classes(x[2500:]) == y[2500:]).mean() > 0.95
    odd, even, unseen = model.rows["linear"].lookup(np.array([1, 2, 300]) << 30)[:, 0]
    assert odd > unseen == 0 > even
    assert len(model.rows["linear"]) == 300


@pytest.mark.long
def test_the_documented_commands(tmp_path: Path) -> None:
    script = code_blocks(PAGE, "python")[0]
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=120)
    done = subprocess.run(
        ["bash", "-e"],
        input="".join(code_blocks(PAGE, "sh")),
        cwd=tmp_path,
        env=environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}"),
        capture_output=True,
        text=True,
        timeout=800,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    linear, deepfm = (
        json.loads((tmp_path / name / "result.json").read_text())["metrics"]["roc_auc"]
        for name in ("clicks", "deepfm")
    )
    print(f"ROC AUC: linear {linear:.4f}, DeepFM {deepfm:.4f}")
    assert 0.6 < linear < deepfm - 0.05


def require(path: Path) -> Path:
    if not path.exists():
        pytest.skip(f"no {path.parent.name}: PARAMSERVER_DATA has no {path.name}")
    return path


def movietweetings(data: Path, directory: Path, *, liked: bool) -> tuple[Path, Path]:
    """Write the ratings, or whether they are at least 8; lines 10, 20, … are the test rows."""
    lines = require(data / "movietweetings/ratings.dat").read_text().splitlines()
    users, films, ratings, _ = np.array([line.split("::") for line in lines]).T
    y = (ratings.astype(int) >= 8).astype(int) if liked else ratings
    is_test = np.arange(len(lines)) % 10 == 9
    paths = directory / "train.csv", directory / "test.csv"
    for path, rows in zip(paths, (~is_test, is_test), strict=True):
        path.write_text(csv_text({"user": users[rows], "film": films[rows], "y": y[rows]}))
    return paths


def scattered_a9a(data: Path, directory: Path) -> tuple[Path, Path]:
    """Write a9a with its 123 indices replaced by random ones below 2⁴⁰."""
    ids = np.random.default_rng(0).choice(1 << 40, 124, replace=False)
    entries = {f"{index}:1": f"{one}:1" for index, one in enumerate(ids)}
    paths = directory / "a9a.train.libsvm", directory / "a9a.test.libsvm"
    for path in paths:
        lines = map(str.split, require(data / "a9a" / path.name).read_text().splitlines())
        path.write_text(
            "".join(" ".join([y, *map(entries.__getitem__, x)]) + "\n" for y, *x in lines)
        )
    return paths


REFERENCES: dict[str, tuple[str, float, dict[str, Any]]] = {
    "ratings": ("rmse", 1.55, {"rate": 0.2, "prior": 16.0, "batch_size": 1024, "epochs": 6}),
    "liked": ("roc_auc", 0.80, {"rate": 0.4, "prior": 4.0, "batch_size": 1024, "epochs": 5}),
    "banking77": ("accuracy", 0.88, {"rate": 0.5, "prior": 0.01, "batch_size": 256, "epochs": 10}),
    "a9a": ("accuracy", 0.848, {"rate": 0.2, "prior": 1.0, "batch_size": 1024, "epochs": 10}),
}
"""Each task's metric, its bound, and a recipe's settings, which were chosen on validation rows."""


@pytest.mark.long
@pytest.mark.parametrize("has_recipe", [True, False], ids=["recipe", "no recipe"])
@pytest.mark.parametrize("task", REFERENCES)
def test_reference_results(tmp_path: Path, data_dir: Path, task: str, has_recipe: bool) -> None:
    metric, bound, chosen = REFERENCES[task]
    if task == "banking77":
        path, test = (require(data_dir / task / name) for name in ("train.csv", "test.csv"))
    elif task == "a9a":
        path, test = scattered_a9a(data_dir, tmp_path)
    else:
        path, test = movietweetings(data_dir, tmp_path, liked=task == "liked")
    if has_recipe:
        prior = chosen["prior"] / chosen["batch_size"] ** 2
        adagrad = {"learning_rate": chosen["rate"], "initial_accumulator": prior}
        recipe = {
            "data": {"path": str(path)},
            "model": {"layers": [{"type": "sparse_linear", "optimizer": adagrad}]},
            "train": {"optimizer": "adam", "learning_rate": 0.002}
            | {key: chosen[key] for key in ("batch_size", "epochs")},
        }
        (path := tmp_path / "recipe.toml").write_text(to_toml(recipe))
    options = ["--set", f"data.test_path={test}", "--shards", "2", "--workers", "2"]
    options += ["--set", "data.task=regression"] * (task == "ratings")
    result, messages = train(tmp_path, str(path), *options)
    assert ("sparse model, with weights" in messages) != has_recipe
    value = result["metrics"]["mse"] ** 0.5 if metric == "rmse" else result["metrics"][metric]
    print(f"{task}, {'a' if has_recipe else 'no'} recipe: {metric} {value:.4f}")
    assert value <= bound if metric == "rmse" else value >= bound
