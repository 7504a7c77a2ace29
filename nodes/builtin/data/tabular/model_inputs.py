"""Applies a model's preprocessing to other tabular data: for prediction, evaluation or a test split."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache

import numpy as np
import pyarrow as pa

from nodes.builtin.data.encoded import Encoded, KnownIds, Labels
from nodes.builtin.data.interface import InputOptions, ModelInputs
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import Schema, TabularSchema
from nodes.builtin.data.tabular.image_paths import ImagePaths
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
        raise DataError("invalid pipeline: it does not read the data's columns")
    return pipeline


def pipeline_encoder(
    pipeline: FittedPipeline, paths: ImagePaths, known_ids: KnownIds | None = None
) -> Encode:
    """Return a function that converts a batch of rows to model inputs with a fitted ``pipeline``.

    The function first resolves the paths of any image files that the rows refer to.
    """
    images = {source.name: source.path for source in pipeline.inputs if source.kind == "image"}

    def encode(batch: pa.RecordBatch, report: ValueCounts) -> Encoded:
        return pipeline.transform(paths.resolve(batch, images), report, known_ids)

    return encode


@contextlib.contextmanager
def read_as_trained(
    source: TabularData, schema: Schema, options: InputOptions, paths: ImagePaths
) -> Iterator[ModelInputs]:
    """Parse tabular data, and provide its rows as a model's preprocessed inputs.

    After the last chunk, this function prints what was imputed, clipped, not recognized or left out.

    Args:
        source: The data, not yet parsed.
        schema: The model's schema. A model that was trained on arrays takes one numeric column per
            feature.
        options: How to read the rows. Any `sql` query has already been applied to ``source``.
        paths: Finds the images that the data names.

    Raises:
        DataError: A column is missing, or a value is invalid.
    """
    known = schema.tabular or _unnamed_numbers(schema.features)
    names, found = match_columns(source, known, options.label)
    if options.labeled and not found:
        absent = [name for name in known.labels if name not in source.names]
        name = f" {absent[0]!r}" if absent and known.named and options.label is None else ""
        raise DataError(f"{source.name}: has no label column{name}, which evaluation requires")
    labels = found if options.labeled else ()
    if schema.tabular is None:  # errors then show the names that the data has
        inputs, trained_names = [Input(name=name, kind="number") for name in names], names
        width, encode = schema.features, _array_encoder(schema)
    else:
        pipeline, trained_names = load_pipeline(known), list(known.columns)
        pairs = zip(pipeline.inputs, names, strict=True)
        inputs = [one.model_copy(update={"name": name}) for one, name in pairs]
        width, encode = (
            pipeline.dense_width,
            pipeline_encoder(pipeline, paths, options.known_ids),
        )
    text = [one.name for one in inputs if one.path != "{}"]
    text += labels if schema.task == "classification" else ()
    exact = [one.name for one in inputs if not one.is_plain_number]

    def chunks(reader: RowReader) -> Iterator[tuple[Encoded, Labels | None]]:
        for complete in reader.chunks(width):
            chunk, y = reader.labels(complete) if labels else (complete, None)
            if len(chunk):
                renamed = chunk.batch.select(names).rename_columns(trained_names)
                if options.observe is not None:
                    options.observe(renamed)
                valid, x = reader.encode(replace(chunk, batch=renamed), encode)
                yield x, None if y is None else y[valid]
        reader.finish()

    with source.parse([*names, *labels], text=text, exact=exact) as data:
        target = None
        if labels:
            target = Target.of(data, labels, schema.task, lambda: schema.label_encoder)
            if (count := target.outputs) != schema.outputs:
                raise DataError(f"{data.name}: has {count} of the model's {schema.outputs} targets")
        yield ModelInputs(data.rows, chunks(RowReader(data, names, inputs, target, options.config)))


def _unnamed_numbers(features: int) -> TabularSchema:
    """Return a schema for reading a headerless file as input to a model trained on arrays.

    The first ``features`` columns are the features, and the last column is the label.
    """
    names = tuple(map(str, range(features + 1)))
    return TabularSchema("", names[:-1], names, names[-1:], named=False)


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
