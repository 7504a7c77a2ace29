"""A person's own CSV: trained without a recipe, and used on later files."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from tests.harness.process import run

pytestmark = pytest.mark.usefixtures("no_orphans")


def test_a_csv_trains_without_a_recipe_and_predicts_on_later_files(tmp_path: Path) -> None:
    chance = np.random.default_rng(2)
    kinds = chance.integers(0, 3, 300)
    width = np.round(kinds + chance.normal(0, 0.2, 300), 3)
    rows = [
        {
            "": i,
            "width": width[i],
            "colour": ["red", "green", "blue"][kinds[i]],
            "kind": "abc"[kinds[i]],
        }
        for i in range(300)
    ]

    def write(name: str, *columns: str) -> None:
        lines = [columns, *([str(row[column]) for column in columns] for row in rows)]
        (tmp_path / name).write_text("".join(",".join(line) + "\n" for line in lines))

    write("flowers.csv", "", "kind", "width", "colour")
    arguments = ["--label", "kind", "--epochs", "5", "--peers", "1"]
    done = run(
        "nodes", "train", "flowers.csv", *arguments, "--output", "run", "--json", cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["accuracy"] > 0.9
    assert "classification of column 'kind'" in done.stderr
    assert done.stderr.count("one-hot encoding 'colour' (3)") == 1

    checked = run("nodes", "config", "show", "run/recipe.toml", cwd=tmp_path)
    assert checked.returncode == 0, checked.stderr
    shown = dict(line.split()[:2] for line in checked.stdout.splitlines())
    assert (shown["data.label"], shown["train.epochs"]) == ('"kind"', "5")

    write("new.csv", "colour", "", "width")
    done = run("nodes", "predict", "run", "new.csv", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    answers = [line.partition(",")[0] for line in done.stdout.splitlines()[1:]]
    assert len(answers) == 300
    assert np.mean([answer == row["kind"] for answer, row in zip(answers, rows, strict=True)]) > 0.9
    write("less.csv", "colour")
    done = run("nodes", "predict", "run", "less.csv", cwd=tmp_path)
    assert done.returncode == 2
    assert (
        "less.csv: missing columns that the model was trained on: 'width' (found 'colour'"
        in done.stderr
    )
