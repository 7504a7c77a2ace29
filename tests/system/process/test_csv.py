"""Train on a user's CSV without a recipe, and predict on new files."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from tests.harness.command import run_in_process
from tests.harness.process import run

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_csv_trains_without_a_recipe_and_predicts_on_new_files(tmp_path: Path) -> None:
    rng = np.random.default_rng(2)
    kinds = rng.integers(0, 3, 300)
    width = np.round(kinds + rng.normal(0, 0.2, 300), 3)
    rows = [
        {
            "": i,
            "width": width[i],
            "color": ["red", "green", "blue"][kinds[i]],
            "kind": "abc"[kinds[i]],
        }
        for i in range(300)
    ]

    def write(name: str, *columns: str) -> None:
        lines = [columns, *([str(row[column]) for column in columns] for row in rows)]
        (tmp_path / name).write_text("".join(",".join(line) + "\n" for line in lines))

    write("flowers.csv", "", "kind", "width", "color")
    arguments = ["--label", "kind", "--epochs", "5", "--peers", "1"]
    done = run(
        "paramserver", "train", "flowers.csv", *arguments, "--output", "run", "--json", cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["accuracy"] > 0.9 > result["metrics"]["baseline"]["accuracy"]
    assert result["restored_epoch"] == result["validation"]["best"]["epoch"]
    assert "classification of column 'kind'" in done.stderr
    assert done.stderr.count("left out: column 'Unnamed: 0'") == 1

    checked = run_in_process("paramserver", "config", "show", "run/recipe.toml", cwd=tmp_path)
    assert checked.returncode == 0, checked.stderr
    shown = dict(line.split()[:2] for line in checked.stdout.splitlines())
    assert (shown["data.label"], shown["train.epochs"]) == ('"kind"', "5")

    done = run_in_process(
        "paramserver", "evaluate", "run", "--json", "--device=numpy", cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["loss"] == pytest.approx(result["test_loss"], rel=1e-4)

    write("new.csv", "color", "", "width")
    done = run_in_process("paramserver", "predict", "run", "new.csv", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    predictions = [line.partition(",")[0] for line in done.stdout.splitlines()[1:]]
    assert len(predictions) == 300
    assert (
        np.mean(
            [prediction == row["kind"] for prediction, row in zip(predictions, rows, strict=True)]
        )
        > 0.9
    )
    write("less.csv", "color")
    done = run_in_process("paramserver", "predict", "run", "less.csv", cwd=tmp_path)
    assert done.returncode == 2
    assert (
        "less.csv: missing columns that the model was trained on: 'width' (found 'color'"
        in done.stderr
    )
