"""Reads the models in a run's checkpoints, such as the versions of ``train --follow``.

All calls block. `serving.follower` instead keeps one model up to date.
"""

from __future__ import annotations

import json
import logging
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodes.builtin.data import Dataset
from nodes.builtin.models.file import DATA_KEY, SavedModel, write_model
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.config import Recipe
from nodes.run import stored_settings
from paramserver.base import Floats, content_hash, run_loop
from paramserver.checkpoint import MODEL_INFO_FILE, Checkpoint, VersionReader, export_model
from paramserver.config import TableRunSpec
from paramserver.errors import BadCheckpoint

log = logging.getLogger(__name__)


def checkpoint_model(checkpoint: Checkpoint, weights: Floats) -> SavedModel:
    """Return the model of a recipe's checkpoint, with the dense ``weights``, float32 [size].

    Raises:
        BadCheckpoint: The checkpoint is corrupt.
    """
    recipe = stored_settings(Recipe, checkpoint, checkpoint.spec.recipe)
    info = checkpoint.read(MODEL_INFO_FILE)
    # Building a model needs the dataset's manifest, but none of its blocks.
    dataset = Dataset.open(content_hash(info), lambda _: info)
    model = Pretraining(recipe.model, recipe.pretrain, dataset).model
    if len(weights) != model.size:
        raise BadCheckpoint(f"checkpoint {checkpoint.directory} does not match its recipe's model")
    return SavedModel(model, dataset.schema, weights, json.dumps(recipe.dump_for_model()))


def write_checkpoint_model(checkpoint: Checkpoint, path: Path, weights: Floats) -> None:
    """Write the result of `checkpoint_model` to a model file, which has no rows yet."""
    saved = checkpoint_model(checkpoint, weights)
    metadata = {DATA_KEY: checkpoint.spec_as(TableRunSpec).data_fingerprint}
    write_model(path, weights, saved.model, saved.schema, saved.recipe, metadata)


def export_version(run: Path, number: int | None, path: Path) -> int:
    """Write the model file of a version, and return the version's number.

    Args:
        run: The run's directory or URL.
        number: The version. None selects the newest intact one that was not undone, and logs a
            warning for each damaged one that it skips.
        path: The model file.

    Raises:
        UnknownVersion: The run does not have this version, or no longer.
        BadCheckpoint: The version is damaged, or all versions are.
        NotReady: The run cannot be read, or the file cannot be written.
    """
    reader = VersionReader(run)
    if number is not None:
        checkpoint = reader.open(number)
        # The caller's thread may already run an event loop, as in a notebook.
        with reader.reading(checkpoint), ThreadPoolExecutor(1, "export") as thread:
            thread.submit(run_loop, export_model(checkpoint, path, write_checkpoint_model)).result()
        return number
    listed = reader.list()
    for damage in reader.unreadable:
        log.warning("skipping a version: %s", damage)
    for version, _, state in listed:
        if state == "damaged":
            log.warning("skipping version %d: the run has found it damaged", version.number)
        elif state == "ok":
            try:
                return export_version(run, version.number, path)
            except BadCheckpoint as error:
                log.warning("skipping version %d: %s", version.number, error)
    raise BadCheckpoint(f"{run} has no intact version: put back a copy of its checkpoints")
