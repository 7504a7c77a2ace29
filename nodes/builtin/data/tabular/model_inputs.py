"""Applies a model's preprocessing to other tabular data: for prediction, evaluation or a test split."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.column_names import fold, match_name
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.encoded import Encoded, KnownIds, Labels
from nodes.builtin.data.interface import InputOptions, ModelInputs
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, ValueCounts
from nodes.builtin.data.readers.tabular.nested import is_list
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import Schema, TabularSchema
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.rows import ChunkReader, Encode, Target
from nodes.builtin.data.tabular.selection import (
    find_inputs,
    find_labels,
    has_names,
    match_columns,
    match_weights,
    order_labels,
)
from nodes.errors import DataError
from paramserver.base import Doubles, echo, pluralize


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


def reading_as_trained(known: TabularSchema | None, config: DataConfig) -> ReadOptions:
    """Return the options with which other data is parsed like a model's training data, ``known``."""
    if known is None:
        return ReadOptions(config)
    is_assumed = config.decimal is None
    if is_assumed and known.decimal_comma:  # a short file may not show it
        config = config.model_copy(update={"decimal": ","})
    inputs = load_pipeline(known).inputs
    decimals = dict.fromkeys(map(fold, known.point_columns), ".")
    decimals |= {fold(one.name): "," for one in inputs if one.decimal == ","}
    numbers = {fold(one.name) for one in inputs if one.kind == "number" or one.numeric}
    return ReadOptions(
        config,
        known.columns if known.named else (),
        decimals=decimals,
        is_decimal_assumed=is_assumed,
        delimiter=known.delimiter,
        numbers=numbers if known.reading > 1 else (),
        texts={fold(one.name) for one in inputs} - numbers,
        reading=known.reading,
        date_formats=dict(known.date_formats),
        date_zones=dict(known.date_zones),
    )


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
    widths = {}
    if options.named_inputs and has_names(source):
        widths = find_inputs(source.name, source.names, options.named_inputs)
    known = schema.tabular or _array_columns(source, list(widths), schema.features)
    names, found = match_columns(source, known, options.label)
    if options.labeled and not found:
        absent = [name for name in known.labels if not match_name(name, source.names)]
        name = f" {absent[0]!r}" if any(absent) and known.named and options.label is None else ""
        raise DataError(f"{source.name}: has no label column{name}, which evaluation requires")
    labels = order_labels(source, found, schema.output_names) if options.labeled else ()
    weights = match_weights(source, known) if labels else None
    if labels and known.sample_weight is not None and weights is None:
        echo(f"{source.name}: has no sample weights, so all rows count equally")
    if schema.tabular is None:  # errors then show the names that the data has
        inputs = [Input(name=n, kind="number") for n in names if n not in widths]
        trained_names = names
        width = schema.features
        encode = _array_encoder(schema, widths)
    else:
        pipeline = load_pipeline(known)
        trained_names = list(known.columns)
        pairs = zip(pipeline.inputs, names, strict=True)
        inputs = [one.model_copy(update={"name": name}) for one, name in pairs]
        width = pipeline.dense_width
        encode = pipeline_encoder(pipeline, paths, options.known_ids)
    text = [one.name for one in inputs if one.path != "{}"]
    text += labels if schema.task == "classification" else ()
    exact = [one.name for one in inputs if not one.is_plain_number]

    def chunks(reader: ChunkReader) -> Iterator[tuple[Encoded, Labels | None]]:
        for complete in reader.chunks(width):
            chunk, y = reader.labels(complete) if labels else (complete, None)
            if len(chunk):
                renamed = chunk.batch.select(names).rename_columns(trained_names)
                if options.observe is not None:
                    options.observe(renamed)
                valid, x = reader.encode(replace(chunk, batch=renamed), encode)
                yield reader.weigh(x, chunk, valid), None if y is None else y[valid]
        reader.finish()
        for line in source.query.unusual:
            echo(f"{source.name}: {line}")

    keep = find_labels(source, options.keep, "--keep")
    columns = [*names, *labels, *filter(None, [weights])]
    with source.parse(columns, text=text, exact=exact, keep=keep) as data:
        target = None
        if labels:
            target = Target.of(data, labels, schema.task, lambda: schema.label_encoder)
            target = replace(target, weights=weights)
            count = target.outputs
            if count != schema.outputs:
                raise DataError(f"{data.name}: has {count} of the model's {schema.outputs} targets")
        reader = ChunkReader(data, names, inputs, target, options.config, counts=options.counts)
        yield ModelInputs(data.rows, chunks(reader), kept=data.kept())


def _array_columns(source: TabularData, columns: list[str], features: int) -> TabularSchema:
    """Return a schema for reading tabular data as input to a model that was trained on arrays.

    The features are ``columns``, or else the first ``features`` columns. The label is the last of
    the other columns.
    """
    if not columns:
        names = tuple(map(str, range(features + 1)))
        return TabularSchema("", names[:-1], names, names[-1:], named=False)
    others = [name for name in source.names if name not in columns]
    label = others[-1] if others else ""
    return TabularSchema("", tuple(columns), (*columns, label), (label,))


def _array_encoder(schema: Schema, widths: Mapping[str, int]) -> Encode:
    """Return the encoder of a model without a pipeline; ``widths`` is the result of `find_inputs`."""
    transform = schema.transform

    def read(name: str, column: pa.Array, report: ValueCounts) -> Doubles:
        width = widths.get(name, 1)
        lengths = np.ones(len(column))
        if name in widths and is_list(column.type):
            lengths = pc.list_value_length(column).fill_null(0).to_numpy()
            column = column.flatten()
        wrong = np.flatnonzero(lengths != width)
        if len(wrong):
            raise CellError(name, wrong, f"does not have {pluralize(width, 'number')}")
        return np.reshape(Input(name=name, kind="number").read(column, report), (-1, width))  # type: ignore[arg-type]

    def encode(batch: pa.RecordBatch, report: ValueCounts) -> Encoded:
        x = np.hstack([read(name, batch[name], report) for name in batch.schema.names])
        names = [name for name in batch.schema.names for _ in range(widths.get(name, 1))]
        for index in np.flatnonzero(np.isnan(x).any(axis=0)):
            missing = np.flatnonzero(np.isnan(x[:, index]))
            if transform.mean is None:
                raise CellError(names[index], missing, "is missing")
            report.count("imputed", names[index], len(missing))
            x[missing, index] = transform.mean[index]
        with np.errstate(over="ignore"):  # the model's outputs are checked
            return Encoded(transform.apply(x))

    return encode
