"""`paramserver runs export` writes the model file of a checkpoint, without the cluster or the data."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.solvers.distributed.state import FIRST_POINT, SolverState
from paramserver.base import aligned
from paramserver.checkpoint import MODEL_FILE
from paramserver.training import Result, SolverOutcome
from tests.harness.cluster import cluster, recipe_of
from tests.harness.command import error_line, run_in_process
from tests.harness.sparse_models import deepfm, planted_dataset


def train(recipe: Recipe, output: Path, dataset: Dataset | None = None) -> Result:
    plan = RecipeTask(recipe, dataset or load_dataset(recipe.data)).plan("test")

    async def run() -> Result:
        async with cluster(both=2, timeout=30.0) as running:
            spec = plan.spec(workers=2, min_workers=2, min_shards=2)
            return (await running.train(plan, spec, output, lambda _: None))[0]

    result = asyncio.run(run())
    assert result.status == "done", result.error
    return result


def command(home: Path, *arguments: str) -> CompletedProcess[str]:
    """Run a command on a machine whose cache has no data."""
    return run_in_process(
        "paramserver", *arguments, cwd=home, PARAMSERVER_CACHE_DIR=f"{home}/cache"
    )


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"pretrain": {"method": "rbm", "epochs": 1}},
        {"train": {"solver": "lbfgs", "batch_size": 2000, "epochs": 5}},
        {"model": {"layers": deepfm(1)}, "train": {"epochs": 1, "batch_size": 256}},
    ],
    ids=["dense", "pretrained", "solver", "sparse"],
)
def test_export_is_identical_to_the_model_of_the_run(tmp_path: Path, keys: dict[str, Any]) -> None:
    dataset = planted_dataset(1024) if "model" in keys else None
    result = train(recipe_of(cluster__timeout=30.0, **keys), tmp_path / "run", dataset)
    model = tmp_path / "run" / MODEL_FILE
    written = model.stat()
    done = command(tmp_path, "runs", "export", "run", "--json")
    assert done.returncode == 0, done.stderr
    exported = json.loads(done.stdout)
    assert tmp_path / exported["checkpoint"] == Path(str(result.checkpoint))
    assert (tmp_path / exported["model_file"]).read_bytes() == model.read_bytes()
    assert (model.stat().st_ino, model.stat().st_mtime_ns) == (written.st_ino, written.st_mtime_ns)


def test_run_without_a_model_is_evaluated_after_the_suggested_export(tmp_path: Path) -> None:
    folder = Path(str(train(recipe_of(cluster__timeout=30.0), tmp_path / "run").checkpoint))
    expected = (tmp_path / "run" / MODEL_FILE).read_bytes()
    (tmp_path / "run" / MODEL_FILE).unlink()
    mine = tmp_path / "run/mine.safetensors"
    for source in ("run", str(folder)):
        mine.unlink(missing_ok=True)
        for arguments in (("evaluate", source), ("predict", source, "rows.csv")):
            line = error_line(command(tmp_path, *arguments), 2)
            assert f"`paramserver runs export {source}`" in line
        assert command(tmp_path, "runs", "export", source, "--output", str(mine)).returncode == 0
        assert mine.read_bytes() == expected
    assert command(tmp_path, "evaluate", str(mine), "--device", "numpy").returncode == 0
    for output in (
        "run",
        "missing/a.safetensors",
        "s3://bucket/a.safetensors",
        "a.onnx",
        str(mine),
    ):
        done = command(tmp_path, "runs", "export", "run", "--output", output)
        assert "--output" in error_line(done, 2)
    # The folder of a writer that failed has the same position in the log as the one that committed.
    failed = shutil.copytree(folder, folder.with_name(f"{folder.name}0"))
    assert "no checkpoint" in error_line(command(tmp_path, "runs", "export", str(failed)), 2)
    (folder / "0000-0000.safetensors").write_bytes(b"")
    done = command(tmp_path, "runs", "export", "run", "--output", "other.safetensors")
    assert "0000-0000.safetensors is damaged" in error_line(done, 2)
    assert "put back a copy" in done.stderr
    assert not (tmp_path / "other.safetensors").exists()


def test_solver_exports_its_best_point_instead_of_a_trial_point() -> None:
    table = aligned(1)
    best = aligned(1)

    def exported(values: dict[str, Any] | None, *names: str) -> object:
        state = SolverState(values, dict.fromkeys(names, best), 0, SolverOutcome())
        return state.best_weights(table)

    assert exported({"point": {"position": "3"}}, "3") is best
    assert exported(None, FIRST_POINT) is best
    assert exported(None) is table
