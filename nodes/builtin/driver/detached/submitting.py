"""Hands a recipe and its prepared data to a cluster that has storage."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import recipe_file
from nodes.run import RECIPE_FILE, Progress, join_options, peer_config
from paramserver.base import echo
from paramserver.checkpoint import ObjectUrl, encode_manifest, is_ahead, write_rows
from paramserver.config import read_secret
from paramserver.errors import (
    UserError,
)
from paramserver.training import (
    CHECKPOINT_PREFIX,
    EVENTS_FILE,
    MANIFEST_FILE,
    ClusterRuns,
    Plan,
    RunState,
    already_training,
    connect_stored_runs,
)

DATA_PREFIX = "data/"
"""The prefix of the submitted files that hold the dataset's manifest and blocks."""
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
    if plan.resume is not None:  # the cluster gets one checkpoint, so it could not fall back
        plan = replace(plan, resume=await asyncio.to_thread(plan.resume.verified))
    async with _connect(plan.task.recipe, join) as runs:
        await _submit(runs, plan)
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


async def _submit(runs: ClusterRuns, plan: Plan[RecipeTask]) -> RunState:
    recipe, dataset = plan.task.recipe, plan.task.dataset
    files: dict[str, Callable[[], bytes] | Path] = {
        RECIPE_FILE: partial(recipe_file, recipe, plan.run),
        MANIFEST_INPUT: plan.task.model_info,
        FINGERPRINT_INPUT: dataset.fingerprint().encode,
        **{DATA_PREFIX + name: partial(dataset.store.read, name) for name in plan.task.blobs()},
    }
    if plan.weights is not None:
        files[WEIGHTS_INPUT] = plan.weights.tobytes
    if plan.resume is not None:
        checkpoint = plan.resume.checkpoint
        await _check_replaceable(runs, plan.run, checkpoint.manifest.folder)
        files[MANIFEST_FILE] = partial(encode_manifest, checkpoint.with_own_state())
        for name, folder in checkpoint.manifest.folders.items():
            # A local file is streamed, and the cluster's driver verifies it.
            path, is_local = (
                checkpoint.directory.parent / folder / name,
                not isinstance(checkpoint.directory, ObjectUrl),
            )
            files[CHECKPOINT_PREFIX + name] = (
                path if is_local and path.is_file() else partial(checkpoint.read, name)
            )
        if (checkpoint.home / EVENTS_FILE).is_file():
            files[EVENTS_FILE] = checkpoint.home / EVENTS_FILE
    with contextlib.ExitStack() as stack:
        if plan.rows:  # the file that they came from may have been overwritten since
            rows = Path(stack.enter_context(tempfile.TemporaryDirectory())) / ROWS_INPUT
            await asyncio.to_thread(write_rows, rows, plan.rows)
            files[ROWS_INPUT] = rows
        if plan.state is not None:
            state = Path(stack.enter_context(tempfile.TemporaryDirectory())) / STATE_INPUT
            await asyncio.to_thread(plan.state.write, state)
            files[STATE_INPUT] = state
        progress = stack.enter_context(Progress("copying to the cluster", len(files), "files"))
        return await runs.submit(plan.run, recipe.dump(), files, lambda: progress.advance(1))
