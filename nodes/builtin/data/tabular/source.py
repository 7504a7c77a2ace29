"""Loads tabular data, either to train on it or to pass it to a trained model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import duckdb

from nodes.builtin.data.arrays.source import read_arrays, read_file_weights
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.interface import InputOptions, ModelInputs, Preparation, Source
from nodes.builtin.data.preparation.caching import identify_files
from nodes.builtin.data.readers.in_memory import is_frame, is_sparse_matrix
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.in_memory import (
    dicts_to_columns,
    matrix_to_arrow,
    rows_to_columns,
    sparse_rows,
    to_arrow,
    with_labels,
)
from nodes.builtin.data.tabular.model_inputs import (
    load_pipeline,
    read_as_trained,
    reading_as_trained,
)
from nodes.builtin.data.tabular.opening import open_files, open_frame, open_split
from nodes.errors import DataError
from paramserver.base import suppress_echo


class TabularSource(Source):
    """The data source for CSV, JSON Lines, Parquet and LIBSVM files, data frames and dicts of columns.

    A model that was trained on tabular data also reads arrays and lists of rows, by position.
    """

    def identify(self, config: DataConfig) -> object:
        """Return a value that changes whenever one of the data's files changes, for use in a cache key.

        It also covers the files that the query in `data.sql` reads.
        """
        opened = (open_split(config, path, ReadOptions(config)) for path in config.paths)
        return [
            [files.identity for data in opened for files in data.files],
            identify_files(
                path for path in config.paths if path.is_file()
            ),  # small ones by content
            duckdb.__version__,
        ]

    def prepare(self, config: DataConfig, preparation: Preparation) -> Dataset:
        """Split the rows for training, fit their preprocessing, and write them to the data cache."""
        from nodes.builtin.data.tabular.training import prepare_tabular  # slow to import

        return prepare_tabular(config, preparation)

    @contextlib.contextmanager
    def read(self, schema: Schema, options: InputOptions) -> Iterator[ModelInputs]:
        """Read the data as a trained model's inputs, applying the model's stored preprocessing."""
        data = self.data
        known = schema.tabular
        labeled = options.labeled
        if not labeled:
            config = options.config.model_copy(update={"on_error": "error"})
            options = replace(options, config=config)
        decimal = options.decimal or options.config.decimal
        reading = replace(
            reading_as_trained(known, options.config.model_copy(update={"decimal": decimal})),
            inference=True,
            keep_empty_rows=not labeled,
            is_decimal_assumed=options.decimal is None,
        )
        path = data if isinstance(data, Path) else None
        weights = None
        with contextlib.ExitStack() as stack:
            # A program that predicts on frames with further columns need not hear of them in each call.
            with suppress_echo(path is None):
                if path is not None and path.suffix.lower() not in (".npy", ".npz"):
                    source = open_files(path, reading, sql=options.sql)
                else:
                    if path is not None:
                        x, y = read_arrays(path, schema, labeled=labeled)
                        weights = read_file_weights(path, len(x.values)) if labeled else None
                        data = x.values if y is None else (x.values, y.values)
                        path = None
                    if known is not None:
                        data, options = _to_frame(data, schema, options)
                    elif options.named_inputs:
                        data = _inputs_to_frame(data, labeled=labeled)
                    name = str(self.data) if isinstance(self.data, Path) else "data"
                    source = open_frame(data, reading, name=name, sql=options.sql)
                inputs = stack.enter_context(
                    read_as_trained(source, schema, options, ImagePaths(path))
                )
            yield replace(inputs, weights=weights, keeps_rows=source.query.keeps_rows)


def _inputs_to_frame(data: Any, *, labeled: bool) -> Any:
    """Convert the values of named inputs, as Keras takes them or as a list of dicts, to columns."""
    x, y = data if labeled and not is_frame(data) else (data, None)
    if isinstance(x, Mapping):
        x = {n: v.reshape(len(v), -1) if getattr(v, "ndim", 0) > 2 else v for n, v in x.items()}
    x = dicts_to_columns(x) or x if isinstance(x, list) else x
    return x if y is None else with_labels(x, y)[0]


def _to_frame(data: Any, schema: Schema, options: InputOptions) -> tuple[Any, InputOptions]:
    """Convert in-memory input, such as a list of rows or a pair ``(x, y)``, to named columns.

    The options are returned too. For a pair, their ``label`` names the columns that hold ``y``.
    """
    known = schema.tabular
    assert known is not None
    x, y = data if options.labeled and not is_frame(data) else (data, None)
    if isinstance(x, Mapping) and not known.named:
        raise DataError("the model was trained without column names: pass an array of rows")
    sparse = [source.name for source in load_pipeline(known).inputs if source.kind == "sparse"]
    if is_sparse_matrix(x):
        if not len(sparse) == len(known.columns) == 1:
            raise DataError("the model was not trained on sparse rows: pass its columns")
        x = matrix_to_arrow(x, sparse[0])
    elif not is_frame(x):
        x = rows_to_columns(x, known)
    if isinstance(x, Mapping):
        for column in sparse:
            rows = x.get(column)
            if isinstance(rows, list):
                x = {**x, column: sparse_rows(column, rows)}
    if y is None:
        return x, options
    names = known.labels if known.named else ("label",)
    if is_frame(y) and set(to_arrow(y).column_names) == set(schema.output_names):
        names = schema.output_names  # the model may have been trained on lists of these classes
    frame, label = with_labels(x, y, names)
    return frame, replace(options, label=label)
