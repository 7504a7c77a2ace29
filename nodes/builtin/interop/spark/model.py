"""The ``pyspark.ml`` model: predicts on the executors, and is saved as an ordinary model file."""

import atexit
import contextlib
import shutil
import tempfile
import uuid
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyspark import SparkFiles
from pyspark.ml import Model
from pyspark.ml.functions import array_to_vector
from pyspark.ml.param.shared import HasPredictionCol, HasProbabilityCol, HasRawPredictionCol
from pyspark.ml.util import DefaultParamsReader, DefaultParamsWriter, MLReadable, MLWritable
from pyspark.sql.functions import arrow_udf, struct

from nodes.builtin.data.readers.tabular.spark import select_columns, vector_columns
from nodes.builtin.inference.spark_outputs import SparkOutputs
from nodes.builtin.inference.trained import TrainedModel, load, write_trained
from nodes.builtin.models.file import MODEL_FILE
from nodes.errors import DataError, ModelError
from paramserver.base import did_you_mean, translate_spark_errors
from paramserver.errors import ConfigurationError
from paramserver.training import Result

COPY_BYTES = 16 << 20
"""A model file is copied to and from the JVM in pieces of this size."""


class OutputParams(HasPredictionCol, HasProbabilityCol, HasRawPredictionCol):
    """The names of the output columns, which an estimator passes on to its model."""

    def setParams(self, **params: Any) -> Any:
        """Set parameters by name, and return this object.

        Raises:
            ConfigurationError: There is no such parameter.
        """
        known = [param.name for param in self.params]
        for name in params:
            if name not in known:
                raise ConfigurationError(
                    f"{type(self).__name__}: no parameter {name}{did_you_mean(name, known)}"
                )
        return self._set(**params)

    def output_names(self, columns: list[str], *, classes: bool) -> dict[str, str]:
        """Return the name of the DataFrame column to which each enabled output is written.

        The outputs are "prediction" and, for a classifier, "probability" and "raw". The method raises
        `DataError` if one of the names is already among the DataFrame's ``columns``.
        """
        names = {"raw": self.getRawPredictionCol(), "probability": self.getProbabilityCol()}
        names = (names if classes else {}) | {"prediction": self.getPredictionCol()}
        names = {output: name for output, name in names.items() if name}
        for name in names.values():
            if name.lower() in map(str.lower, columns):
                raise DataError(
                    f"the DataFrame already has the output column {name!r}: drop it, or set "
                    "predictionCol, probabilityCol and rawPredictionCol"
                )
        return names


class SparkModel(Model, OutputParams, MLReadable, MLWritable):
    """A trained model as a stage of a Spark ML pipeline.

    `transform` appends the columns ``predictionCol`` and, in a classification, ``probabilityCol`` and
    ``rawPredictionCol`` (the log-probabilities). An empty name omits a column. `save` writes a
    directory that `SparkModel.load` reads. `paramserver.load` can also read it, without Spark.

    The rows of sparse layers are never loaded: each executor gets the model file, and maps it.

    Args:
        path: The local directory or model file of any run on tabular data with column names.
        **params: The names of the output columns.

    Attributes:
        model: The model for use without Spark.
        result: The metrics and the history of its run, if it comes from ``fit``.

    Raises:
        ModelError: The file is invalid, or the model was not trained on tabular data with column names.
    """

    def __init__(self, path: str | Path, **params: str) -> None:
        super().__init__()
        self.model: TrainedModel = load(path)
        self.result: Result | None = None
        self._outputs = SparkOutputs(self.model)
        self.setParams(**params)

    @property
    def classes(self) -> list[float] | list[bool] | list[str]:
        """The class label for each element of a predicted probability vector; empty in a regression."""
        return self._outputs.classes

    def _transform(self, dataset: Any) -> Any:
        outputs = self._outputs
        wanted = self.output_names(dataset.columns, classes=bool(self.classes))
        names = outputs.input_columns(dataset.columns)
        vectors = [name for name in vector_columns(dataset) if name in names]
        open_outputs = self._distribute(dataset.sparkSession)

        # PySpark reads these annotations, so this module must not postpone them.
        def predict(batches: Iterator[pa.Array]) -> Iterator[pa.Array]:
            local = open_outputs()
            for rows in batches:
                yield from local.predict(pa.RecordBatch.from_struct_array(rows), vectors)

        types = ", ".join(f"{output} {kind}" for output, kind in outputs.types.items())
        result = arrow_udf(predict, types)(struct(*select_columns(dataset, names)))
        columns = {
            name: result[output] if output == "prediction" else array_to_vector(result[output])
            for output, name in wanted.items()
        }
        return dataset.withColumns(columns)

    def _distribute(self, session: Any) -> Callable[[], SparkOutputs]:
        """Return a function that opens the model on an executor."""
        outputs = self._outputs
        if not self.model.rows:
            return lambda: outputs
        with translate_spark_errors("cannot send the model to the executors"):
            session.addArtifact(str(self._artifact), file=True)
        name = self._artifact.name
        return lambda: SparkOutputs(load(SparkFiles.get(name)))

    @cached_property
    def _artifact(self) -> Path:
        """A temporary file with the model, for Spark to save or to distribute to its executors.

        The file is kept until the process exits, because an executor may fetch it at any time.
        """
        directory = tempfile.mkdtemp(prefix="paramserver-spark-")
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
        path = Path(directory) / f"model-{uuid.uuid4().hex}.safetensors"
        write_trained(path, self.model)
        return path

    def write(self) -> Any:
        """Return the writer that `save` uses; it accepts any path of Hadoop's file systems."""
        return _Writer(self)

    @classmethod
    def read(cls) -> Any:
        """Return the reader that `load` uses."""
        return _Reader(cls)


def _model_file(session: Any, directory: str) -> tuple[Any, Any]:
    """Return Hadoop's file system and path for the model file in a directory."""
    path = session._jvm.org.apache.hadoop.fs.Path(directory, MODEL_FILE)
    return path.getFileSystem(session._jsparkSession.sessionState().newHadoopConf()), path


class _Writer(DefaultParamsWriter):
    def saveImpl(self, path: str) -> None:
        with translate_spark_errors(f"cannot save the model to {path}"):
            super().saveImpl(path)
            system, file = _model_file(self.sparkSession, path)
            stream = system.create(file, False)
            with contextlib.closing(stream), self.instance._artifact.open("rb") as local:
                shutil.copyfileobj(local, stream, COPY_BYTES)


class _Reader(DefaultParamsReader):
    def load(self, path: str) -> SparkModel:
        with tempfile.TemporaryDirectory() as directory:
            with translate_spark_errors(f"cannot load a model from {path}", ModelError):
                metadata = self.loadMetadata(path, self.sparkSession)
                system, file = _model_file(self.sparkSession, path)
                stream = system.open(file)
                with contextlib.closing(stream), Path(directory, MODEL_FILE).open("wb") as local:
                    while piece := stream.readNBytes(COPY_BYTES):
                        local.write(piece)
            try:
                model = SparkModel(directory)
            except ModelError as error:
                raise ModelError(str(error).replace(directory, path)) from None
        model._resetUid(metadata["uid"])
        self.getAndSetParams(model, metadata)
        return model
