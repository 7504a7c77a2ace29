"""What training without a recipe learns from noisy and from imbalanced tables."""

from pathlib import Path
from typing import Any

import numpy as np

import paramserver
from nodes.builtin.driver.best_weights import restore_best_weights
from nodes.builtin.recipe.loading import load_recipe
from tests.harness.cluster import plan_of, train


async def train_on(directory: Path, columns: dict[str, Any], **keys: object) -> dict[str, Any]:
    """Train on a table with the defaults, and return the test metrics."""
    lines = [list(columns), *zip(*columns.values(), strict=True)]
    path = directory.with_suffix(".csv")
    path.write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
    flags = {key.replace("__", "."): value for key, value in keys.items()}
    recipe = load_recipe(path, flags=flags, environ={}).config
    result, _ = await train(recipe, directory, both=1)
    await restore_best_weights(plan_of(recipe).task, result, directory)
    return result.metrics


async def test_a_noisy_table_is_not_learned_by_heart(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    columns: dict[str, Any] = {f"q{i}": rng.choice(list("abcd"), 2000) for i in range(12)}
    columns |= {f"m{i}": rng.normal(size=2000).round(2) for i in range(6)}
    logit = 0.4 + columns["m0"] - 0.6 * columns["m1"] + (columns["q0"] == "a")
    columns["y"] = np.where(logit + rng.logistic(size=2000) > 0, "paid", "late")
    metrics = await train_on(tmp_path / "noisy", columns, data__test=0.6)
    best_loss = np.logaddexp(0, np.where(columns["y"] == "paid", -logit, logit)).mean()
    assert metrics["loss"] < best_loss + 0.05
    assert metrics["accuracy"] > metrics["baseline"]["accuracy"] + 0.04
    assert not metrics["warnings"]


async def test_a_rare_class_is_reported_and_then_found(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    rare = rng.random(4000) < 0.015
    columns: dict[str, Any] = {f"v{i}": (rng.normal(size=4000) + 0.7 * rare) for i in range(4)}
    columns["y"] = np.where(rare, "fraud", "ok")
    plain = await train_on(tmp_path / "plain", columns, train__epochs=3)
    assert "never predicts class 'fraud'" in plain["warnings"][-1]
    model = paramserver.load(tmp_path / "plain")
    rows = {name: values for name, values in columns.items() if name != "y"}
    fraud = model.predict(rows)[:, model.class_names.index("fraud")]
    found = fraud > rare.mean()  # the threshold that the warning advises
    assert found[rare].mean() > 0.6
    assert found[~rare].mean() < 0.4
    weighted = await train_on(
        tmp_path / "weighted", columns, train__epochs=3, train__class_weights="balanced"
    )
    assert weighted["classes"][0]["recall"] > 0.6
    assert not weighted["warnings"]
