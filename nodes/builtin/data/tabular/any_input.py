"""Opens whatever a user passes to a model as tabular data: a file, a data frame, arrays or rows."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.encoded import KnownIds
from nodes.builtin.data.readers import npz
from nodes.builtin.data.readers.arrays import is_frame, is_sparse_matrix
from nodes.builtin.data.readers.numpy_files import read_npy
from nodes.builtin.data.readers.rows import PREFERRED_SPLITS
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.in_memory import (
    matrix_to_arrow,
    rows_to_columns,
    sparse_rows,
    with_labels,
)
from nodes.builtin.data.tabular.model_inputs import ModelInputs, load_pipeline
from nodes.builtin.data.tabular.opening import open_files, open_frame
from nodes.errors import DataError


def open_for_model(
    data: Any,
    schema: Schema,
    config: DataConfig,
    *,
    labeled: bool,
    label: str | int | None = None,
    sql: str | None = None,
    known_ids: KnownIds | None = None,
) -> ModelInputs:
    """Open a table for prediction or evaluation.

    Args:
        data: A path, a data frame or a dict of columns. For a model trained on a table also rows in
            the order of its columns, or, if ``labeled``, ``(x, y)``.
        schema: The model's schema.
        config: The format keys, `missing` and `on_error`.
        labeled: Read the labels too.
        label: The label column, if it is not where it was in training.
        sql: A query to run over the table first.
        known_ids: The model's ids, to count the others.

    Raises:
        DataError: The data is missing or invalid, or does not match the model.
    """
    known, name = schema.tabular, "data"
    keys: dict[str, object] = {} if labeled else {"on_error": "error"}  # each row needs its answer
    if known is not None and config.decimal is None and known.decimal_comma:
        keys["decimal"] = ","  # a short file may not show it
    config = config.model_copy(update=keys)
    expected = list(known.columns) if known and known.named else []
    options = ReadOptions(config, expected, inference=True, keep_empty_rows=not labeled)
    inputs = partial(ModelInputs, labeled=labeled, known_ids=known_ids)
    if isinstance(data, Path):
        name = str(data)
        if data.suffix.lower() not in (".npy", ".npz"):
            source = open_files(data, options, sql=sql)
            return inputs(source, schema, config, label=label, paths=ImagePaths(data))
        data = _read_arrays(data, labeled=labeled)
    if known is not None:
        x, y = data if labeled and not is_frame(data) else (data, None)
        if isinstance(x, Mapping) and not known.named:
            raise DataError("the model was trained without column names: pass an array of rows")
        sparse = [source.name for source in load_pipeline(known).inputs if source.kind == "sparse"]
        if is_sparse_matrix(x):
            if not len(sparse) == len(known.columns) == 1:
                raise DataError("the model was not trained on sparse rows: pass its columns")
            x = matrix_to_arrow(x, sparse[0])
        elif not is_frame(x):
            x = rows_to_columns(x, known)
        for column in sparse if isinstance(x, Mapping) else ():
            if isinstance(rows := x.get(column), list):
                x = {**x, column: sparse_rows(column, rows)}
        data = x
        if y is not None:
            data, label = with_labels(x, y, known.label if known.named else "label")
    source = open_frame(data, options, name=name, sql=sql)
    return inputs(source, schema, config, label=label)


def _read_arrays(path: Path, *, labeled: bool) -> Any:
    if path.suffix.lower() == ".npy":
        if labeled:
            raise DataError(f"{path}: has no labels: pass a table or an .npz file")
        return read_npy(path)
    if not labeled:
        return npz.read_x(path, PREFERRED_SPLITS)[1]
    (_, x), (_, y) = npz.read_xy(path, PREFERRED_SPLITS)
    return x, np.asarray(y)
