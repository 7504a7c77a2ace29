"""Hands a recipe and its prepared data to a cluster that has storage."""

from __future__ import annotations

import contextlib
import shlex
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import recipe_file
from nodes.run import (
    DATA_PREFIX,
    RECIPE_FILE,
    InputFiles,
    RunInputs,
    checkpoint_files,
    join_options,
    peer_config,
    submit,
)
from paramserver.base import echo
from paramserver.checkpoint import is_ahead, write_rows
from paramserver.config import read_secret
from paramserver.errors import (
    UserError,
)
from paramserver.training import (
    ClusterRuns,
    Plan,
    already_training,
    connect_stored_runs,
)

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


def _connect(
    recipe: Recipe, join: str | None
) -> contextlib.AbstractAsyncContextManager[ClusterRuns]:
    return connect_stored_runs(recipe.cluster, join, read_secret(peer_config(recipe), join))


async def require_storage(recipe: Recipe, join: str | None) -> None:
    """Raise `UserError` unless the cluster at ``join``, or at its ZooKeeper, has storage."""
    async with _connect(recipe, join) as runs:
        if not await runs.hosts():
            raise UserError(
                f"--detach: no shard of cluster {recipe.cluster.name} has cluster.storage: set it "
                "on the shards, or train without --detach"
            )


async def submit_detached(plan: Plan[RecipeTask], join: str | None) -> None:
    """Submit a run to the cluster, which then trains it without this process."""
    with recipe_files(plan) as files:
        async with _connect(plan.task.recipe, join) as runs:
            if plan.resume is not None:
                await _check_replaceable(runs, plan.run, plan.resume.checkpoint.manifest.folder)
            await submit(runs, plan.run, RunInputs(plan.task.recipe.dump(), files, DRIVER_MODULE))
    options = join_options(plan.task.recipe.cluster, join)
    command = ["paramserver", "runs", "attach", plan.run, *options]
    echo(f"the cluster has run {plan.run}; follow it with `{shlex.join(command)}`")


async def _check_replaceable(runs: ClusterRuns, run: str, checkpoint: str) -> None:
    """Raise `UserError` if resuming from ``checkpoint`` would lose what the cluster has trained."""
    if (state := await runs.state(run)) is None:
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
    files: InputFiles = {
        RECIPE_FILE: partial(recipe_file, recipe, plan.run),
        MANIFEST_INPUT: plan.task.model_info,
        FINGERPRINT_INPUT: dataset.fingerprint().encode,
        **{DATA_PREFIX + name: partial(dataset.store.read, name) for name in plan.task.blobs()},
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
