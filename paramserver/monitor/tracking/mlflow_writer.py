"""Writes curves and settings to an MLflow run."""

from __future__ import annotations

import json
import logging
import os
import posixpath
import re
import threading
from collections.abc import Mapping, Sequence
from typing import Any

import xxhash

from paramserver.base import import_optional
from paramserver.errors import ConfigurationError
from paramserver.monitor.tracking.curves import Points

RUN_TAG = "paramserver.run"
"""The tag by which a resumed run finds its MLflow run."""
STATUSES = {"done": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}
MAX_VALUE_CHARS = 5000
"""The length to which a setting is truncated, so that MLflow accepts it as a parameter or a tag."""
MAX_KEY_CHARS = 250
QUIET = {
    "MLFLOW_LOGGING_LEVEL": "ERROR",
    "MLFLOW_DISABLE_AGENT_HINT": "true",
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",  # stdout is for the result
}


def _is_from_another_thread(_: logging.LogRecord) -> bool:
    """Return False for log records from the thread that writes to MLflow.

    This logging filter suppresses the warning that urllib3 logs for every retried request.
    """
    return threading.current_thread().name != MlflowWriter.name


def metric_key(name: str) -> str:
    """Return a curve's name in a form that MLflow accepts, because one invalid name fails a batch.

    A name that has to change ends with a hash of the original, so that ``top@1`` stays apart from
    ``top#1``, also after a resume.
    """
    key = posixpath.normpath(re.sub(r"[^/\w.\- ]|\.(?=\.)", "_", name))
    if key == name and len(key) <= MAX_KEY_CHARS:
        return name
    suffix = f"-{xxhash.xxh32_hexdigest(name.encode())}"
    return key[: MAX_KEY_CHARS - len(suffix)] + suffix


class MlflowWriter:
    """A `Writer` to the tracking server or database that MLflow itself is configured to use.

    The address and the credentials come from MLflow's environment variables, so a run stores neither,
    and someone else's recipe cannot send them elsewhere. MLflow's telemetry is switched off for the
    process.

    Args:
        experiment: The experiment's name. It is created if necessary.
        run: The run's name.
        settings: The values to log as parameters, by dotted key.

    Raises:
        NotReady: The extra is not installed.
        ConfigurationError: MLflow has no tracking URI.
    """

    name = "MLflow"

    def __init__(self, experiment: str, run: str, settings: Mapping[str, object]) -> None:
        os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"  # it starts on import
        for name, value in QUIET.items():
            os.environ.setdefault(name, value)
        logging.getLogger("urllib3.connectionpool").addFilter(_is_from_another_thread)
        self._mlflow = import_optional("mlflow", "tracking.mlflow", "mlflow")
        if not self._mlflow.is_tracking_uri_set():
            raise ConfigurationError(
                "tracking.mlflow: set MLFLOW_TRACKING_URI to the tracking server, such as "
                "http://localhost:5000"
            )
        self._uri = self._mlflow.get_tracking_uri()
        self._experiment = experiment
        self._run = run
        self._settings = {
            key: (value if isinstance(value, str) else json.dumps(value))[:MAX_VALUE_CHARS]
            for key, value in settings.items()
            if value is not None
        }
        self._opened: tuple[Any, str] | None = None

    def write(self, batch: Sequence[Points]) -> None:
        """Log points as metrics; see `Writer.write`."""
        client, run = self._open()
        metrics = [
            self._mlflow.entities.Metric(
                metric_key(name), float(value), int(points.time * 1000), points.step
            )
            for points in batch
            for name, value in points.values.items()
        ]
        client.log_batch(run, metrics=metrics, synchronous=True)

    def finish(self, status: str) -> None:
        """End the MLflow run; see `Writer.finish`."""
        client, run = self._open()
        client.set_terminated(run, STATUSES.get(status, "FAILED"))

    def _open(self) -> tuple[Any, str]:
        """Return the client, and the ID of the run, which is found or created on the first call."""
        if self._opened is not None:
            return self._opened
        client = self._mlflow.MlflowClient(self._uri)
        entities = self._mlflow.entities
        experiment = self._experiment_id(client)
        if found := client.search_runs([experiment], f"tags.`{RUN_TAG}` = '{self._run}'"):
            run = found[0]
            client.update_run(run.info.run_id, status="RUNNING")
        else:
            run = client.create_run(experiment, tags={RUN_TAG: self._run}, run_name=self._run)
        # A parameter cannot change, but some settings can when a run is resumed.
        logged = run.data.params
        params = []
        tags = []
        for key, value in self._settings.items():
            if key not in logged:
                params.append(entities.Param(key, value))
            elif value != run.data.tags.get(f"resumed.{key}", logged[key]):
                tags.append(entities.RunTag(f"resumed.{key}", value))
        client.log_batch(run.info.run_id, params=params, tags=tags, synchronous=True)
        self._opened = client, run.info.run_id
        return self._opened

    def _experiment_id(self, client: Any) -> str:
        if (experiment := client.get_experiment_by_name(self._experiment)) is None:
            try:
                return str(client.create_experiment(self._experiment))
            except self._mlflow.MlflowException:  # a parallel trial may have been faster
                if (experiment := client.get_experiment_by_name(self._experiment)) is None:
                    raise
        return str(experiment.experiment_id)
