"""Encodes any table as a model's training table was: for prediction, evaluation or a held-out split."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache
from typing import Self

import numpy as np
import pyarrow as pa

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.encoded import Encoded, KnownIds, Labels
from nodes.builtin.data.label_encoding import LabelEncoder
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import Schema, TabularSchema
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.labels import count_targets
from nodes.builtin.data.tabular.rows import Encode, RowReader, Target
from nodes.builtin.data.tabular.selection import match_columns
from nodes.errors import DataError


@lru_cache(maxsize=8)
def load_pipeline(data: TabularSchema) -> FittedPipeline:
    """Parse a schema's pipeline.

    Raises:
        DataError: It is invalid, or does not read the schema's columns.
    """
    pipeline = FittedPipeline.from_json(data.pipeline)
    if [source.name for source in pipeline.inputs] != list(data.columns):
        raise DataError("invalid pipeline: it does not read the table's columns")
    return pipeline


def pipeline_encoder(
    schema: Schema, pipeline: FittedPipeline, paths: ImagePaths, known_ids: KnownIds | None = None
) -> Encode:
    """Return a function that applies a pipeline, and then `data.rescale_pixels`."""
    scale = np.float32(schema.transform.scale)
    images = {source.name: source.path for source in pipeline.inputs if source.kind == "image"}

    def encode(batch: pa.RecordBatch, report: ValueCounts) -> Encoded:
        encoded = pipeline.transform(paths.resolve(batch, images), report, known_ids)
        return encoded if scale == 1 else Encoded(encoded.dense * scale, encoded.sparse)

    return encode


class ModelInputs:
    """A table's rows as a model's preprocessed inputs. A context manager; iterate over it once.

    Iteration yields features with their labels, in the table's order and in bounded memory, and
    ends by printing what was imputed, clipped, not recognized or left out.

    Args:
        data: The table, not yet parsed.
        schema: The model's schema. One without a table takes a column of numbers per feature.
        config: `missing` and `on_error`, which apply only if ``labeled``.
        labeled: Read the labels too. Otherwise they are None, and no row is ever left out.
        label: The label column, if it is not where it was in training.
        paths: Finds the images that the table names; by default in the current directory.
        known_ids: The model's ids, to count the others.

    Attributes:
        rows: The number of rows, including any that iteration leaves out.

    Raises:
        DataError: A column is missing, or a value is invalid.
    """

    def __init__(
        self,
        data: TabularData,
        schema: Schema,
        config: DataConfig,
        *,
        labeled: bool,
        label: str | int | None = None,
        paths: ImagePaths | None = None,
        known_ids: KnownIds | None = None,
    ) -> None:
        known = schema.tabular or _unnamed_numbers(schema.features)
        self._names, found = match_columns(data, known, label)
        # Only a pipeline needs the training names; without one, errors show the table's own.
        self._known = list(known.columns) if schema.tabular else self._names
        if labeled and found is None:
            name = f" {known.label!r}" if known.named and label is None else ""
            raise DataError(f"{data.name}: has no label column{name}, which evaluation requires")
        found = found if labeled else None
        classes = schema.task == "classification"
        inputs = [Input(name=name, kind="number") for name in self._names]
        if schema.tabular is not None:
            trained = zip(self._names, load_pipeline(schema.tabular).inputs, strict=True)
            inputs = [source.model_copy(update={"name": name}) for name, source in trained]
        labels = [] if found is None else [found]
        self._data = data.select(
            [*self._names, *labels],
            text=[*(one.name for one in inputs if one.path != "{}"), *(labels if classes else ())],
            exact=[one.name for one in inputs if not one.is_plain_number],
        )
        self.rows = self._data.rows
        self._target = None
        if found is not None:
            if not classes and (count := count_targets(self._data, found)) != schema.outputs:
                raise DataError(f"{data.name}: has {count} of the model's {schema.outputs} targets")
            encoder = LabelEncoder(schema.labels, accept_indices=True) if classes else None
            self._target = Target(found, encoder, schema.outputs)
        self._reader = RowReader(self._data, self._names, inputs, self._target, config)
        if schema.tabular is None:
            self._width, self._encode = schema.features, _array_encoder(schema)
        else:
            pipeline = load_pipeline(schema.tabular)
            self._width = pipeline.dense_width
            self._encode = pipeline_encoder(schema, pipeline, paths or ImagePaths(), known_ids)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._data.close()

    def __iter__(self) -> Iterator[tuple[Encoded, Labels | None]]:
        for chunk in self._reader.chunks(self._width):
            y = None
            if self._target is not None:
                chunk, y = self._reader.labels(chunk)
            if len(chunk):
                renamed = chunk.batch.select(self._names).rename_columns(self._known)
                valid, x = self._reader.encode(replace(chunk, batch=renamed), self._encode)
                yield x, None if y is None else y[valid]
        self._reader.finish()


def _unnamed_numbers(features: int) -> TabularSchema:
    """Describe the table that has the rows of an array, followed by their labels."""
    names = tuple(map(str, range(features + 1)))
    return TabularSchema("", names[:-1], names, names[-1], named=False)


def _array_encoder(schema: Schema) -> Encode:
    transform = schema.transform

    def encode(batch: pa.RecordBatch, report: ValueCounts) -> Encoded:
        names = batch.schema.names
        x = np.stack([Input(name=n, kind="number").read(batch[n], report) for n in names], axis=1)  # type: ignore[misc]
        for index in np.flatnonzero(np.isnan(x).any(axis=0)):
            missing = np.flatnonzero(np.isnan(x[:, index]))
            if transform.mean is None:
                raise CellError(names[index], missing, "is missing")
            report.count("imputed", names[index], len(missing))
            x[missing, index] = transform.mean[index]
        with np.errstate(over="ignore"):  # the model's outputs are checked
            return Encoded(transform.apply(x))

    return encode
