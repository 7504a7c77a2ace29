"""The ``pyspark.ml`` estimators, which call `paramserver.train` on a DataFrame."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, ClassVar

from pyspark.ml import Estimator
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.ml.param.shared import HasLabelCol
from pyspark.ml.util import DefaultParamsReadable, DefaultParamsWritable

from nodes.builtin.api.library import train
from nodes.builtin.data.config import Task
from nodes.builtin.data.readers.tabular.spark import select_columns
from nodes.builtin.interop.spark.model import OutputParams, SparkModel
from nodes.errors import DataError
from paramserver.errors import ConfigurationError, NotReady
from paramserver.training import new_run_name

KEYWORDS = {
    "peers": "peers",
    "cpus": "cpus",
    "gpus": "gpus",
    "device": "device",
    "epochs": "epochs",
    "batchSize": "batch_size",
    "learningRate": "learning_rate",
    "seed": "seed",
}
"""Maps the names of Spark parameters to the equivalent keyword arguments of `paramserver.train`."""


def _param(name: str, doc: str, convert: Callable[[Any], Any] | None = None) -> Any:
    return Param(Params._dummy(), name, doc, convert)


def _to_columns(value: Any) -> Any:
    return value if isinstance(value, str) else TypeConverters.toListString(value)


def _to_recipe(value: Any) -> Any:
    """Convert a recipe, given as a mapping or a path, to a value that Spark can save as JSON."""
    return dict(value) if isinstance(value, Mapping) else _to_path(value)


def _to_path(value: Any) -> Any:
    return str(value) if isinstance(value, Path) else TypeConverters.toString(value)


class SparkEstimator(
    Estimator, OutputParams, HasLabelCol, DefaultParamsReadable, DefaultParamsWritable
):
    """The base class of `SparkClassifier` and `SparkRegressor`. All parameters are optional keywords.

    ``fit`` streams the features and the label to the driver's disk, trains on all rows with peers
    that are Spark tasks, and returns a `SparkModel`. It raises the errors of `paramserver.train`.

    Attributes:
        featuresCol: A column, or a list of columns: ML vectors, numbers, strings, dates, arrays or
            structs. Defaults to "features".
        labelCol: Defaults to "label". For ``predictionCol``, ``probabilityCol`` and
            ``rawPredictionCol``, see `SparkModel`.
        recipe: A recipe's name, file or dict, whose data is replaced. By default it is inferred.
        peers: The number of peers, or a range such as "2:8".
        cpus: CPU cores per peer.
        gpus: GPUs per peer, from 0 to 1.
        device: The value of ``device.select``.
        epochs: The value of ``train.epochs``.
        batchSize: The value of ``train.batch_size``.
        learningRate: The value of ``train.learning_rate``.
        seed: The run's seed.
        settings: Any other recipe keys, such as ``{"train.optimizer": "adam"}``.
        outputDir: A directory on the driver, in which each fit keeps its run. By default a run has
            a temporary directory, which is removed unless the run fails or is interrupted.
        progress: Show the progress on stderr, or below the cell in a notebook. Defaults to True.
    """

    _task: ClassVar[Task]

    featuresCol = _param("featuresCol", "a feature column, or a list of them", _to_columns)
    recipe = _param("recipe", "a recipe's name, file or dict", _to_recipe)
    peers = _param("peers", 'the number of peers, or a range such as "2:8"')
    cpus = _param("cpus", "CPU cores per peer", TypeConverters.toInt)
    gpus = _param("gpus", "GPUs per peer, from 0 to 1", TypeConverters.toFloat)
    device = _param("device", "the device of each peer", TypeConverters.toString)
    epochs = _param("epochs", "the number of epochs", TypeConverters.toInt)
    batchSize = _param("batchSize", "the rows per step", TypeConverters.toInt)
    learningRate = _param("learningRate", "the learning rate", TypeConverters.toFloat)
    seed = _param("seed", "the random seed", TypeConverters.toInt)
    settings = _param("settings", "other recipe values, by dotted key", dict)
    outputDir = _param("outputDir", "where the driver keeps each run", _to_path)
    progress = _param("progress", "whether to show the progress", TypeConverters.toBoolean)

    def __init__(self, **params: Any) -> None:
        super().__init__()
        self._setDefault(featuresCol="features", settings={}, progress=True)
        self.setParams(**params)

    def _fit(self, dataset: Any) -> SparkModel:
        values = {param.name: value for param, value in self.extractParamMap().items()}
        features = values["featuresCol"]
        label = values["labelCol"]
        features = list(dict.fromkeys([features] if isinstance(features, str) else features))
        if label in features:
            raise ConfigurationError(f"the label {label!r} is also in featuresCol: remove it there")
        if not self.isSet("featuresCol") and features[0] not in dataset.columns:
            raise DataError(
                "the DataFrame has no column 'features': set featuresCol to a column or a list of "
                "columns"
            )
        self.output_names(dataset.columns, classes=self._task == "classification")
        data = dataset.select(select_columns(dataset, [*features, label]))
        # Spark's users hold out their own test rows. The parameters come last, so they win.
        options = {"on": "spark", "data__test": 0.0, **values["settings"]}
        options |= {"data__task": self._task, "label": label}
        options |= {
            word: values[name] for name, word in KEYWORDS.items() if values.get(name) is not None
        }
        with _run_directory(values.get("outputDir")) as directory:
            recipe = values.get("recipe")
            progress = values["progress"]
            result = train(recipe, data=data, output=directory, progress=progress, **options)
            model = SparkModel(directory)
        model.result = result
        self._copyValues(model)
        return model


class SparkClassifier(SparkEstimator):
    """Trains a neural network to predict a column of classes: numbers, strings or booleans.

    Example:
        ```python
        model = SparkClassifier(featuresCol=["age", "city"], labelCol="churn", peers=4).fit(rows)
        model.transform(others).select("prediction", "probability")
        ```
    """

    _task = "classification"


class SparkRegressor(SparkEstimator):
    """Trains a neural network to predict a column of numbers, or of arrays of numbers."""

    _task = "regression"


@contextlib.contextmanager
def _run_directory(parent: str | None) -> Iterator[Path]:
    """Yield the output directory for a new run, inside `parent` or else in a temporary location.

    A temporary directory is deleted afterward. If the run fails and has written files there, it is
    kept, because the error message may refer to them.
    """
    if parent is not None:
        yield Path(parent) / new_run_name("spark")
        return
    try:
        directory = Path(tempfile.mkdtemp(prefix="paramserver-"))
    except OSError as error:
        raise NotReady(f"cannot create a directory: {error.strerror}: set outputDir") from None
    try:
        yield directory
        shutil.rmtree(directory)
    finally:
        with contextlib.suppress(OSError):
            directory.rmdir()
