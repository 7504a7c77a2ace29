"""Hands a recipe and its prepared data to a cluster that has storage."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import recipe_file
from nodes.run import (
    DATA_PREFIX,
    RECIPE_FILE,
    ClusterRun,
    InputFiles,
    RunInputs,
    checkpoint_files,
    peer_config,
    show_transfer,
)
from paramserver.base import echo
from paramserver.checkpoint import Checkpoint, is_ahead, write_rows
from paramserver.cli import ClusterTarget
from paramserver.config import read_secret
from paramserver.errors import (
    UserError,
)
from paramserver.remote import CachedInput, ClusterRuns, already_training, connect_stored_runs
from paramserver.training import Plan

DRIVER_MODULE = "nodes.builtin.driver.detached.successor"
MANIFEST_INPUT = "manifest.json"
"""The submitted manifest, whose schema has the column and class names for the model file."""
FINGERPRINT_INPUT = "fingerprint"
WEIGHTS_INPUT = "weights.f32"
"""The submitted file with the initial weights of a warm start."""
ROWS_INPUT = "rows.safetensors"
"""The submitted file with the sparse rows of a warm start."""
STATE_INPUT = "optimizer.safetensors"
"""The submitted file with the `OptimizerState` of a warm start."""


def cluster_of(recipe: Recipe, join: str | None) -> ClusterTarget:
    """Return the cluster at ``join``, or else at the recipe's ZooKeeper."""
    return ClusterTarget(recipe.cluster, read_secret(peer_config(recipe), join), join)


async def has_storage(recipe: Recipe, join: str | None) -> bool:
    """Return True if a shard of the run's cluster has storage."""
    target = cluster_of(recipe, join)
    async with connect_stored_runs(target.cluster, target.join, target.secret) as runs:
        return bool(await runs.hosts())


@contextlib.asynccontextmanager
async def submit_to_cluster(
    target: ClusterTarget, run: str, directory: Path, inputs: RunInputs, resumed: Checkpoint | None
) -> AsyncIterator[ClusterRun]:
    """Submit a run, which the cluster then trains without this process, and stay connected to it."""
    async with connect_stored_runs(target.cluster, target.join, target.secret) as runs:
        if resumed is not None:
            await _check_replaceable(runs, run, resumed.manifest.folder)
        await runs.submit(run, inputs.recipe, inputs.files, show_transfer)
        echo(
            "the run does not need this machine unless the cluster runs on it: a shard drives the "
            "run, from cluster.storage"
        )
        yield ClusterRun(run, directory, runs, target)


async def _check_replaceable(runs: ClusterRuns, run: str, checkpoint: str) -> None:
    """Raise `UserError` if resuming from ``checkpoint`` would lose what the cluster has trained."""
    state = await runs.state(run)
    if state is None:
        return
    if not state.ended:
        raise already_training(run)
    if is_ahead(state.checkpoint, checkpoint):
        raise UserError(
            f"the cluster has trained run {run} further, to checkpoint {state.checkpoint}: "
            "`paramserver runs download` copies that, so that you can resume from it"
        )


@contextlib.contextmanager
def recipe_files(plan: Plan[RecipeTask]) -> Iterator[InputFiles]:
    """Yield the files to submit: the prepared data, and what the run starts from. This blocks."""
    recipe = plan.task.recipe
    dataset = plan.task.dataset
    store = dataset.store
    files: InputFiles = {
        RECIPE_FILE: partial(recipe_file, recipe, plan.run),
        MANIFEST_INPUT: plan.task.model_info,
        FINGERPRINT_INPUT: dataset.fingerprint().encode,
        **{
            DATA_PREFIX + name: CachedInput(partial(store.read, name), store.path(name))
            for name in plan.task.blobs()
        },
    }
    if plan.weights is not None:
        files[WEIGHTS_INPUT] = plan.weights.tobytes
    if plan.resume is not None:
        files |= checkpoint_files(plan.resume.verified().checkpoint)
    with tempfile.TemporaryDirectory() as directory:
        if plan.rows:  # the file that they came from may have been overwritten since
            write_rows(Path(directory, ROWS_INPUT), plan.rows)
        if plan.state is not None:
            plan.state.write(Path(directory, STATE_INPUT))
        yield files | {path.name: path for path in Path(directory).iterdir()}
