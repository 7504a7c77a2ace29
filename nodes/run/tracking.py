"""The trackers that a run's settings ask for."""

from __future__ import annotations

from collections.abc import Mapping

from nodes.run.resume import flatten
from nodes.run.settings import TrackingConfig
from paramserver.checkpoint.runs.files import Checkpoint
from paramserver.monitor.tracking.mlflow_writer import MlflowWriter
from paramserver.monitor.tracking.tensorboard_writer import TensorBoardWriter
from paramserver.monitor.tracking.tracker import Tracker, Writer


def create_trackers(
    config: TrackingConfig, settings: Mapping[str, object], run: str, checkpoint: Checkpoint | None
) -> list[Tracker]:
    """Return the sinks for the section ``tracking``. They write nothing before their first event.

    Raises:
        NotReady: An extra is not installed.
        ConfigurationError: MLflow has no tracking URI.
    """
    writers: list[Writer] = []
    if config.tensorboard is not None:
        steps = int(checkpoint.run["steps"]) if checkpoint is not None else 0
        writers.append(TensorBoardWriter(config.tensorboard / run, steps))
    if config.mlflow is not None:
        writers.append(MlflowWriter(config.mlflow, run, flatten(settings)))
    return [Tracker(writer) for writer in writers]
