"""Carries the optimizer state of an earlier run over to a warm start, where it still fits."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import numpy as np

from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.models.file import DATA_KEY, open_model, read_model
from paramserver.base import Floats
from paramserver.checkpoint import (
    BEST_FILE,
    MODEL_FILE,
    Checkpoint,
    OptimizerState,
    has_checkpoints,
    load_latest,
)
from paramserver.config import RowsSpec, TableRunSpec
from paramserver.errors import BadCheckpoint


def continue_state(
    task: RecipeTask, path: Path, weights: Floats, loaded: Collection[str]
) -> tuple[OptimizerState | None, str]:
    """Copy the optimizer state for a warm start from the last checkpoint of its model's run.

    Only state that fits the new run is copied. The function blocks.

    Args:
        task: The new run's task.
        path: The model file.
        weights: The dense weights that the new run starts from, float32 [size].
        loaded: The names of the sparse tables whose rows come from the file.

    Returns:
        Any state, and a line that says what is kept, and what starts over and why. The line is a
        warning if rows lose their state, because a few examples can then undo what a row has learned.

    Raises:
        NotReady: The checkpoint cannot be read now, or the temporary directory has no room for a copy.
    """
    tables = {
        name: task.model.sparse_tables[name]
        for name in task.model.trainable_sparse_tables
        if name in loaded
    }
    try:
        checkpoint = _checkpoint_of(path, tables)
        obstacles = {name: _rows_obstacle(task, checkpoint, name) for name in tables}
        classes = read_model(path).schema.labels if tables else ()
        if task.dataset.schema.labels[: len(classes)] != classes:
            obstacles = dict.fromkeys(tables, "the classes have other positions")
        dense_obstacle = _dense_obstacle(task, checkpoint, path, weights)
        optimizers = [name for name in tables if obstacles[name] is None]
        state = OptimizerState.copy_from(checkpoint, tables, optimizers, dense=not dense_obstacle)
    except BadCheckpoint as error:
        lost = "the optimizer state starts over"
        if tables:
            lost = f"warning: {lost}, as do any ages and admission counts of rows"
        return None, f"{lost}: {error}"
    parts = {f"the rows of layer {name}": obstacle for name, obstacle in obstacles.items()}
    outcomes = [
        f"kept for {part}" if obstacle is None else f"starts over for {part}, as {obstacle}"
        for part, obstacle in (parts | {"the dense weights": dense_obstacle}).items()
    ]
    outcomes += [
        f"the ages in layer {name} start at 0, as that run had no expire_after"
        for name, spec in tables.items()
        if spec.expire_after is not None
        and checkpoint.spec_as(TableRunSpec).table.rows[name].expire_after is None
    ]
    line = f"optimizer state of run {checkpoint.spec.name}: {'; '.join(outcomes)}"
    return state, f"warning: {line}" if any(obstacles.values()) else line


def _checkpoint_of(path: Path, tables: dict[str, RowsSpec]) -> Checkpoint:
    """Return the last checkpoint of the run that wrote a model file, or raise `BadCheckpoint`."""
    if path.name not in (MODEL_FILE, BEST_FILE) or not has_checkpoints(path.parent):
        raise BadCheckpoint(f"only a run's checkpoints have that state, and {path} has none")
    checkpoint = load_latest(path.parent)
    spec = checkpoint.spec
    if isinstance(spec, TableRunSpec):
        has_tables = all(name in spec.table.rows for name in tables)
        if has_tables and open_model(path).metadata.get(DATA_KEY) == spec.data_fingerprint:
            return checkpoint
    raise BadCheckpoint(f"the checkpoints in {path.parent} are not those of a run of this model")


def _rows_obstacle(task: RecipeTask, checkpoint: Checkpoint, name: str) -> str | None:
    """Return why the optimizer state of a sparse table does not fit the new run; None if it does."""
    old = checkpoint.spec_as(TableRunSpec).table.rows[name]
    new = task.model.sparse_tables[name]
    if old.dim != new.dim:
        return "the classes have changed"
    if old.optimizer.name != new.optimizer.name:
        return f"that run used {old.optimizer.name}"
    if old.gradient_reduction != new.gradient_reduction:
        return f'that run had gradient_reduction = "{old.gradient_reduction}"'
    if new.gradient_reduction == "sum" or new.optimizer.name == "sgd":
        return None
    return _batch_size_obstacle(task, checkpoint)


def _dense_obstacle(
    task: RecipeTask, checkpoint: Checkpoint, path: Path, weights: Floats
) -> str | None:
    """Return why the state of the dense optimizer does not fit the new run; None if it does."""
    old = checkpoint.spec_as(TableRunSpec)
    new = task.spec(checkpoint.spec.name, 1, None)
    for spec in (old, new):
        if spec.mode != "gradient" or spec.uses_solver:
            return "local steps and solvers do not keep it on the shards"
        if spec.table.optimizer.phases or spec.table.optimizer.reset_every:
            return "pretraining and train.reset_every reset it"
    if old.table.optimizer.name != new.table.optimizer.name:
        return f"that run used {old.table.optimizer.name}"
    has_same_sizes = (old.table.size, old.table.state) == (new.table.size, new.table.state)
    if not has_same_sizes or not np.array_equal(read_model(path).weights, weights):
        return "the layers, features or classes have changed"
    return _batch_size_obstacle(task, checkpoint)


def _batch_size_obstacle(task: RecipeTask, checkpoint: Checkpoint) -> str | None:
    """Return a message if the checkpoint's run had another batch size, and otherwise None.

    The optimizer state then does not fit, because the batch size affects a mean gradient's scale.
    """
    old = checkpoint.run["batch_size"]
    return None if old == task.recipe.train.batch_size else f"that run had train.batch_size = {old}"
