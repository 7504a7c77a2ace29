"""`paramserver recipes` lists recipes with correct parameter counts, and prints them."""

from __future__ import annotations

import math
import tomllib
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.models import Model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.loading import bundled_recipes, load_recipe
from nodes.cli.config import recipes

EXAMPLES = {
    "a9a": ((123,), 2, 1),
    "agaricus": ((126,), 2, 1),
    "digits": ((64,), 10, 1),
    "iris": ((4,), 3, 1),
    "mnist": ((1, 28, 28), 10, 1),
    "text": ((64,), 65, 64),
}
"""Per data source: example shape, number of classes, and targets per example."""


def like_mnist(folder: Path) -> Dataset:
    """Return a small dataset with MNIST's image size and value range."""
    x = np.arange(20 * 784).reshape(20, 1, 28, 28) % 256
    np.savez(folder / "images.npz", x=x.astype(np.uint8), y=np.arange(20) % 10)
    return load_dataset(DataConfig(path=folder / "images.npz", test=0.0))


def test_each_recipe_has_a_line_with_its_size(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    recipes()
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == list(bundled_recipes())
    for name, line in zip(bundled_recipes(), lines, strict=True):
        recipe = load_recipe(name, environ={}).config
        assert len(line) <= 120
        if recipe.model.reads_ids:  # its size depends on the user's ids
            continue
        source = recipe.data.kind
        config = recipe.model.model_copy(update={"loss": "cross_entropy"})
        shape, outputs, positions = EXAMPLES[name if source == "libsvm" else source]
        if recipe.data.reconstruct:
            outputs = math.prod(shape)
        size = Model(config, shape, outputs, positions).size
        if recipe.pretrain.method is not None:  # pretraining adds parameters
            dataset = like_mnist(tmp_path) if source == "mnist" else load_dataset(recipe.data)
            model = Pretraining(recipe.model, recipe.pretrain, dataset).model
            size = model.size - model.state
        assert f" {size:,} parameters" in line
        assert ("12 MB" in line) == (source == "mnist")


def test_printed_recipe_is_loadable(capsys: pytest.CaptureFixture[str]) -> None:
    recipes("iris")
    document = tomllib.loads(capsys.readouterr().out)
    assert load_recipe(document, environ={}).config.data.source == "iris"
