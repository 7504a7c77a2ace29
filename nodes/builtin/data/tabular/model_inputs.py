"""Encodes any table as a model's training table was: for prediction, evaluation or a held-out split."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Self

import numpy as np
import pyarrow as pa

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.encoded import Encoded, KnownIds, Labels
from nodes.builtin.data.label_encoding import LabelEncoder
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.inputs import Input, is_string, plain_array
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import Schema, TabularColumn, TabularSchema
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
    if [source.name for source in pipeline.inputs] != [column.name for column in data.columns]:
        raise DataError("invalid pipeline: it does not read the table's columns")
    return pipeline


def select_as_trained(
    data: TabularData,
    names: Sequence[str],
    columns: dict[str, TabularColumn],
    label: str | None,
    *,
    classes: bool,
) -> TabularData:
    """Select columns with the types that they had in training, however few rows there are to infer.

    Args:
        data: The table.
        names: Its feature columns.
        columns: The training column for some of ``names``; the types of the others are inferred.
        label: Its label column, if that is to be read.
        classes: The labels are classes, which keep their exact text.
    """
    text = {name for name, column in columns.items() if column.type == "text"}
    numbers = {name for name, column in columns.items() if column.type == "number"}
    dates = {name: column.date_format for name, column in columns.items() if column.type == "date"}
    if label is not None:
        names = [*names, label]
        (text if classes else numbers).add(label)
    return data.select(names, text=text, numbers=numbers, dates=dates)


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
        self._known = [column.name for column in known.columns] if schema.tabular else self._names
        if labeled and found is None:
            name = f" {known.label!r}" if known.named and label is None else ""
            raise DataError(f"{data.name}: has no label column{name}, which evaluation requires")
        found = found if labeled else None
        classes = schema.task == "classification"
        columns = dict(zip(self._names, known.columns, strict=True))
        if schema.tabular is not None:
            columns |= _stored_numbers(data, self._names, load_pipeline(schema.tabular))
        self._data = select_as_trained(data, self._names, columns, found, classes=classes)
        self.rows = self._data.rows
        self._target = None
        if found is not None:
            if not classes and (count := count_targets(self._data, found)) != schema.outputs:
                raise DataError(f"{data.name}: has {count} of the model's {schema.outputs} targets")
            encoder = LabelEncoder(schema.labels, accept_indices=True) if classes else None
            self._target = Target(found, encoder, schema.outputs)
        self._reader = RowReader(self._data, self._names, self._target, config)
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


def _stored_numbers(
    data: TabularData, names: Sequence[str], pipeline: FittedPipeline
) -> dict[str, TabularColumn]:
    """Return the numeric columns that were text such as "1.200,50 €", where 1.234 would be 1234."""
    return {
        name: TabularColumn(source.name, "number")
        for name, source in zip(names, pipeline.inputs, strict=True)
        if source.decimal == ","
        and (stored := data.first_values(name)) is not None
        and not is_string(plain_array(stored).type)
    }


def _unnamed_numbers(features: int) -> TabularSchema:
    """Describe the table that has the rows of an array, followed by their labels."""
    names = tuple(map(str, range(features + 1)))
    columns = tuple(TabularColumn(name, "number") for name in names[:-1])
    return TabularSchema("", columns, names, names[-1], named=False)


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
