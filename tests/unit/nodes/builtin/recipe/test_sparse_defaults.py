"""When a recipe is sparse, and the model that is inferred for data with ids."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import TrainConfig
from nodes.builtin.recipe.dense_defaults import DataSize
from nodes.builtin.recipe.loading import load_recipe
from nodes.builtin.recipe.sparse_defaults import IdSize, sparse_recipe
from nodes.cli.describe import analyze
from paramserver.config.spec.rows import KEY_BYTES, MAX_PUSH_BYTES
from tests.harness.tables import csv_text
from tests.unit.nodes.builtin.recipe.test_auto import infer

WIDE = "".join(f"{i % 2} {i % 7 << 40}:1 5:1\n" for i in range(60))


@pytest.mark.parametrize(
    ("flags", "sparse", "announced"),
    [
        ({}, True, True),
        ({"consistency": "asp"}, True, True),
        ({"data__sparse": True}, True, False),
        ({"data__sparse": False}, False, False),
        ({"train__solver": "lbfgs"}, False, False),
        ({"mode": "delta"}, False, False),
        ({"model__layers": [{}]}, False, False),
        ({"model__layers": [{"type": "factorization_machine"}]}, True, False),
    ],
)
def test_the_data_decides_unless_a_key_does(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    flags: dict[str, Any],
    sparse: bool,
    announced: bool,
) -> None:
    recipe = infer(tmp_path, WIDE, "a.libsvm", **flags)
    line = (
        "sparse model, with weights for each index (--set data.sparse=false trains a dense network)"
    )
    printed = capsys.readouterr().err
    assert (line in printed) == announced
    assert ("needs a dense model" in printed) == ("mode" in flags)
    assert recipe.data.sparse == recipe.model.reads_ids == sparse
    assert bool(RecipeTask(recipe, load_dataset(recipe.data)).model.sparse_tables) == sparse


def test_analyze_shows_the_same_choice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (path := tmp_path / "a.libsvm").write_text(WIDE)
    analyze(str(path))
    assert "training would make ids for a sparse model, and 0 features" in capsys.readouterr().out
    analyze(str(path), set_=["data.sparse=false"])
    assert "training would make 8 features" in capsys.readouterr().out


def test_a_sparse_layer_makes_ids_of_narrow_data(tmp_path: Path) -> None:
    document = {"data": {"path": "a.libsvm"}, "model": {"layers": [{"type": "sparse_linear"}]}}
    assert load_recipe(document, environ={}).config.data.sparse


@pytest.mark.parametrize("task", ["classification", "regression"])
def test_dense_features_get_a_network_beside_the_linear_model(tmp_path: Path, task: str) -> None:
    rng = np.random.default_rng(0)
    table = {"city": rng.choice(list("abc"), 90), "fee": rng.random(90), "y": np.arange(90) % 3}
    recipe = infer(tmp_path, csv_text(table), data__sparse=True, data__task=task)
    model = RecipeTask(recipe, load_dataset(recipe.data)).model
    assert list(model.sparse_tables) == ["linear", "embeddings"]


def test_a_minibatch_of_long_texts_with_many_classes_fits_in_a_push() -> None:
    size = IdSize(DataSize(10**7, 0, 500, 0.0, "classification"), entries=900, norm=1.0)
    batch_size = sparse_recipe(size, TrainConfig(), own_model=False)["train"]["batch_size"]
    assert MAX_PUSH_BYTES / 4 < batch_size * 900 * (KEY_BYTES + 4 * 500) < MAX_PUSH_BYTES
