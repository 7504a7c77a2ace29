"""The trackers that a recipe asks for."""

from __future__ import annotations

from nodes.driver.resume import flatten
from nodes.recipe.config import Recipe
from paramserver.checkpoint.files import Checkpoint
from paramserver.training.tracking.mlflow_writer import MlflowWriter
from paramserver.training.tracking.tensorboard_writer import TensorBoardWriter
from paramserver.training.tracking.tracker import Tracker, Writer


def create_trackers(recipe: Recipe, run: str, checkpoint: Checkpoint | None) -> list[Tracker]:
    """Return the sinks for the section ``tracking``. They write nothing before their first event.

    Raises:
        NotReady: An extra is not installed.
        ConfigurationError: MLflow has no tracking URI.
    """
    config, writers = recipe.tracking, list[Writer]()
    if config.tensorboard is not None:
        steps = int(checkpoint.run["steps"]) if checkpoint is not None else 0
        writers.append(TensorBoardWriter(config.tensorboard / run, steps))
    if config.mlflow is not None:
        writers.append(MlflowWriter(config.mlflow, run, flatten(recipe.dump_for_model())))
    return [Tracker(writer) for writer in writers]
