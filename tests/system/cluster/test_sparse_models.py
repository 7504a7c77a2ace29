"""Models with sparse tables, trained on a cluster."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from nodes.builtin.data import Dataset
from nodes.builtin.driver.best_weights import restore_best_weights
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import MODEL_FILE
from paramserver.training.driver.plan import new_run_name
from paramserver.training.driver.table_saver import TableSaver
from paramserver.training.result import Result
from tests.harness.cluster import cluster, recipe_of
from tests.harness.sparse_models import NOISE, deepfm, planted_dataset

FM = [{"type": "factorization_machine", "rank": 4}]


@pytest.fixture
def dataset() -> Dataset:
    return planted_dataset(4096)


async def train(
    dataset: Dataset, layers: list[dict[str, Any]], output: Path, peers: int = 2, **keys: Any
) -> Result:
    keys = {"train": {"epochs": 8, "batch_size": 256}, "cluster__timeout": 30.0, **keys}
    task = RecipeTask(recipe_of(model={"layers": layers}, **keys), dataset)
    plan = task.plan(new_run_name("test"))
    spec = plan.spec(workers=peers, min_workers=peers, min_shards=peers)
    async with cluster(both=peers, timeout=30.0) as running:
        result, _ = await running.train(plan, spec, output, lambda _: None)
    assert result.status == "done", result.error
    if task.recipe.early_stopping.restore_best:
        await restore_best_weights(task, result, output)
    return result


def rmse(result: Result) -> float:
    return float(result.metrics["mse"] ** 0.5)


def saved_rmse(output: Path, dataset: Dataset) -> float:
    x, y = dataset.buffers(len(dataset.test))
    ids = dataset.test.read(0, len(x), x, y)
    return float(np.sqrt(np.mean((paramserver.load(output).run_preprocessed(x, ids=ids) - y) ** 2)))


async def test_factorization_machine_recovers_interactions_that_a_linear_model_cannot(
    dataset: Dataset, tmp_path: Path
) -> None:
    linear = await train(dataset, [{"type": "sparse_linear"}], tmp_path / "linear")
    factored = await train(dataset, FM, tmp_path / "factored")
    print(f"RMSE: linear {rmse(linear):.4f}, factored {rmse(factored):.4f}")
    assert rmse(linear) > 0.98 * dataset.test.labels().std() > 8 * NOISE
    assert rmse(factored) < 1.5 * NOISE
    assert saved_rmse(tmp_path / "factored", dataset) == pytest.approx(rmse(factored), 1e-4)
    assert len(paramserver.load(tmp_path / "factored").rows["0"]) == 3 * 40


@pytest.mark.parametrize("consistency", ["ssp", "asp"])
async def test_stale_gradients_recover_them_too(
    dataset: Dataset, tmp_path: Path, consistency: str
) -> None:
    result = await train(dataset, FM, tmp_path, consistency=consistency, train__optimizer="sgd")
    print(f"RMSE: {rmse(result):.4f}")
    assert result.examples == 8 * 4096
    assert rmse(result) < 5 * NOISE


async def test_deepfm_is_bit_identical_on_any_number_of_peers(
    dataset: Dataset, tmp_path: Path
) -> None:
    layers = deepfm(1)
    layers[0] |= {"admit_after": 2, "expire_after": 3}
    settings = {"epochs": 1, "batch_size": 200, "microbatches": 5, "gradient_chunks": 2}
    for peers in (1, 3):
        await train(dataset, layers, tmp_path / str(peers), peers, train=settings)
    assert (tmp_path / "1" / MODEL_FILE).read_bytes() == (tmp_path / "3" / MODEL_FILE).read_bytes()


async def test_best_rows_are_restored_with_the_best_weights(
    dataset: Dataset, tmp_path: Path
) -> None:
    spoiled = {"name": "sgd", "learning_rate": [[0, 0.1], [16, 6.0]]}  # after the first epoch
    layers = [{"type": "sparse_linear", "optimizer": spoiled}]
    result = await train(
        dataset, layers, tmp_path, train__epochs=2, early_stopping__restore_best=True
    )
    assert result.restored_epoch == 1
    assert rmse(result) == pytest.approx(saved_rmse(tmp_path, dataset), 1e-4)
    assert rmse(result) < 1.03 * dataset.test.labels().std()


@pytest.mark.parametrize(("rate", "diverges"), [(0.1, False), (40.0, True)])
async def test_rows_that_have_diverged_are_not_checkpointed(
    dataset: Dataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rate: float, diverges: bool
) -> None:
    """The only dense weight is a bias, which Adam keeps small."""
    outcomes = []

    async def checkpoint(saver: TableSaver, *_: object) -> None:
        outcomes.append(await saver.checkpoint())

    monkeypatch.setattr(TableSaver, "save_final", checkpoint)
    monkeypatch.setattr(TableSaver, "save_fallback", checkpoint)
    monkeypatch.setattr("tests.harness.cluster.final_weights", lambda _: None)
    layers = [{"type": "sparse_linear", "optimizer": {"name": "sgd", "learning_rate": rate}}]
    settings = {"epochs": 1, "batch_size": 512, "optimizer": "adam", "learning_rate": 0.001}
    recipe = recipe_of(model={"layers": layers}, train=settings, cluster__timeout=30.0)
    plan = RecipeTask(recipe, dataset).plan(new_run_name("test"))
    async with cluster(both=1, timeout=30.0) as running:
        spec = plan.spec(workers=1, min_workers=1, min_shards=1)
        await running.train(plan, spec, tmp_path, lambda _: None)
    ((directory, error),) = outcomes
    assert (directory is None, "exploded" in (error or "")) == (diverges, diverges)
