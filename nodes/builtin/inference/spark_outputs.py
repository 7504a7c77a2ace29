"""A model's predictions in the form of Spark ML's output columns. Needs no Spark."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property

import numpy as np
import pyarrow as pa

from nodes.builtin.data.label_encoding import MAX_INFERRED_CLASSES
from nodes.builtin.data.readers.tabular.spark import convert_batch
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.inference.trained import TrainedModel
from nodes.errors import DataError, ModelError
from paramserver.base import Doubles

MAX_EXACT_DOUBLE = 1 << 53


class SparkOutputs:
    """Computes the columns that Spark's evaluators expect from a model of tabular data.

    Raises:
        ModelError: The model was not trained on tabular data with column names, or is multi-label.
    """

    def __init__(self, model: TrainedModel) -> None:
        if model.schema.tabular is None or not model.schema.tabular.named:
            raise ModelError(f"{model.path}: Spark needs a model of tabular data with column names")
        if model.schema.task == "multilabel":
            raise ModelError(f"{model.path}: Spark has no multi-label predictions: use predict()")
        model.require_raw_columns()
        self._model = model
        self._tabular = model.schema.tabular

    @cached_property
    def classes(self) -> list[float] | list[bool] | list[str]:
        """The label for each element of a probability vector; empty in a regression.

        Spark's evaluators use a label as an index. With labels such as 1, 2 and 5, the vector
        therefore has six elements, and those of the absent labels are 0.
        """
        labels = self._model.class_labels.tolist()
        if not labels or type(labels[0]) is not int:
            return list(labels)
        if max(map(abs, labels)) > MAX_EXACT_DOUBLE:
            return list(map(str, labels))
        if min(labels) >= 0 and max(labels) < MAX_INFERRED_CLASSES:
            labels = range(max(labels) + 1)
        return list(map(float, labels))

    @property
    def types(self) -> dict[str, str]:
        """The Spark SQL type of each output column, such as "prediction"."""
        if not self.classes:
            return {"prediction": "double" if self._model.schema.outputs == 1 else "array<double>"}
        kind = {float: "double", bool: "boolean", str: "string"}[type(self.classes[0])]
        return {"prediction": kind, "probability": "array<double>", "raw": "array<double>"}

    def input_columns(self, available: Sequence[str]) -> list[str]:
        """Return those of a DataFrame's columns that the model reads, or reads fields of.

        Raises:
            DataError: One is missing.
        """
        found = []
        for name in self._tabular.columns:
            owners = [name] if name in available else []
            owners = owners or [one for one in available if name.startswith(f"{one}.")]
            if not owners:
                raise DataError(f"the DataFrame lacks the model's column {name!r}")
            found += owners
        return list(dict.fromkeys(found))

    def predict(self, batch: pa.RecordBatch, vectors: Sequence[str]) -> Iterator[pa.StructArray]:
        """Predict the rows of ``batch``, and yield the output columns as struct arrays, in row order.

        ``vectors`` names the input columns that hold Spark ML vectors.
        """
        kinds = {source.name: source.kind for source in load_pipeline(self._tabular).inputs}
        for part in convert_batch(batch, {name: kinds[name] == "sparse" for name in vectors}):
            for outputs in self._model.iter_outputs(part):
                yield pa.StructArray.from_arrays(self._columns(outputs), list(self.types))

    def _columns(self, outputs: Doubles) -> list[pa.Array]:
        values = self._model.postprocess(outputs).astype(np.float64)
        if not self.classes:
            return [pa.array(values[:, 0]) if values.shape[1] == 1 else _lists(values)]
        labels = self._model.class_labels  # they are unsorted if fine-tuning has added some
        indexed = labels.dtype.kind == "i" and self.classes == list(range(len(self.classes)))
        slots = labels if indexed else np.arange(len(labels))
        probability = np.zeros((len(outputs), len(self.classes)))
        probability[:, slots] = values
        # Not the logits: Spark ranks rows by one element, and a logit means nothing by itself.
        raw = np.full_like(probability, -np.inf)
        shifted = outputs - outputs.max(axis=1, keepdims=True)
        raw[:, slots] = shifted - np.logaddexp.reduce(shifted, axis=1, keepdims=True)
        prediction = pa.array(self.classes).take(slots[values.argmax(axis=1)])
        return [prediction, _lists(probability), _lists(raw)]


def _lists(rows: Doubles) -> pa.Array:
    lists = pa.FixedSizeListArray.from_arrays(pa.array(rows.ravel()), rows.shape[1])
    return lists.cast(pa.list_(pa.float64()))
