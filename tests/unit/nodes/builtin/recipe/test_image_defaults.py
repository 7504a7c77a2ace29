"""The default recipe for images."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.models.file import read_pretrained
from nodes.builtin.models.forward import HostForward
from nodes.builtin.recipe.loading import load_recipe
from paramserver.base.arrays import Floats
from paramserver_kernels.factory import open_engine
from tests.harness.images import SHAPES, write_shapes


def default_task(path: Path, *sets: str) -> RecipeTask:
    recipe = load_recipe(path, sets=sets, environ={}).config
    return RecipeTask(recipe, load_dataset(recipe.data, read_pretrained(recipe.model.weights)))


def accuracy_after_training(task: RecipeTask, epochs: int) -> float:
    """Train with Adam in this process, and return the test accuracy."""
    data: Dataset = task.dataset
    weights: Floats = task.model.initial_weights(0)
    compute = ModelCompute(open_engine("numpy"), task.model, data, seed=0, max_batch=16)
    gradient, first, second = np.zeros((3, len(weights)), np.float32)
    batches = [(e, start) for e in range(epochs) for start in range(0, data.examples - 15, 16)]
    for step, (epoch, start) in enumerate(batches, 1):
        compute.gradient(weights, epoch, start, start + 16, gradient)
        first = 0.9 * first + 0.1 * gradient
        second = 0.999 * second + 0.001 * gradient**2
        weights -= 0.002 * first / (1 - 0.9**step) / (np.sqrt(second / (1 - 0.999**step)) + 1e-8)
    x, y = data.buffers(len(data.test))
    data.test.read(0, len(x), x, y)
    return float(np.mean(HostForward(task.model, weights)(x).argmax(axis=1) == y))


def test_the_default_network_learns_faint_ink_on_white_paper(tmp_path: Path) -> None:
    write_shapes(tmp_path, 20, ink=245, paper=250)
    task = default_task(tmp_path)
    assert task.recipe.data.augment.shift == 1
    assert accuracy_after_training(task, 12) >= 0.9


@pytest.mark.parametrize("size", ["1", "[2,300]", "[9,7]", "224"])
def test_the_network_fits_any_size(tmp_path: Path, size: str) -> None:
    write_shapes(tmp_path / "photos.2024", 2)
    task = default_task(tmp_path / "photos.2024", f"data.image_size={size}")
    assert task.recipe.name == "photos"
    assert task.model.size < 400_000


def test_fine_tuning_keeps_the_size_the_normalization_and_the_classes(tmp_path: Path) -> None:
    write_shapes(tmp_path / "first", 3)
    write_shapes(tmp_path / "later", 3, paper=100, side=24)
    shutil.rmtree(tmp_path / "later" / min(SHAPES))
    first = default_task(tmp_path / "first")
    file = tmp_path / "model.safetensors"
    first.save(file, first.model.initial_weights(0), {})
    later = default_task(tmp_path / "later", f"model.weights={file}")
    assert later.dataset.schema == first.dataset.schema
    assert later.model.layout == first.model.layout


def test_the_default_network_uses_both_an_image_and_other_columns(tmp_path: Path) -> None:
    write_shapes(tmp_path, 24, side=12)
    rows = (
        f"{n % 2},{shape}/{n}.png,x{n % 3},{shape} {n % 2}\n" for shape in SHAPES for n in range(24)
    )
    (tmp_path / "rows.csv").write_text("flag,photo,kind,label\n" + "".join(rows))
    assert accuracy_after_training(default_task(tmp_path / "rows.csv"), 40) >= 0.8  # 0.5 with one


def test_arrays_of_pixels_are_standardized_by_the_network(tmp_path: Path) -> None:
    x = np.tile(np.array([205, 255], np.uint8), (20, 8, 4))
    np.savez(tmp_path / "paper.npz", x=x, y=np.arange(20) % 2)
    shift, scale, first, *_ = default_task(tmp_path / "paper.npz").recipe.model.layers
    assert (shift.offset, scale.factor, first.type) == (-0.902, 10.2, "conv2d")
