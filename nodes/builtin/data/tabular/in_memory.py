"""Converts in-memory rows and data frames to Arrow."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from nodes.builtin.data.pretrained import DEFAULT_LABEL
from nodes.builtin.data.readers.in_memory import (
    SPARSE_COLUMN,
    is_frame,
    is_ray_dataset,
    is_sparse_matrix,
    is_stream,
    require_absent,
    to_array,
    writing,
)
from nodes.builtin.data.readers.tabular.frames import FrameReader
from nodes.builtin.data.readers.tabular.ray_data import stream_dataset
from nodes.builtin.data.readers.tabular.streams import unify_stream
from nodes.builtin.data.schema import WEIGHTS_COLUMN, TabularSchema
from nodes.builtin.data.tabular.selection import list_names
from nodes.errors import DataError
from paramserver.base import Floats, pluralize, private_opener, unused_name

SPARSE_CHUNK_ROWS = 1 << 16
"""The rows per chunk of a converted sparse matrix.

Arrow's map arrays have 32-bit offsets, so a large matrix does not fit into a single array.
"""


def rows_to_columns(rows: Any, known: TabularSchema) -> dict[str, object]:
    """Transpose an array or a list of rows to a dict of named columns.

    A row has the training data's columns in their original order, without the label. It may have all of
    them, or only the columns that the model uses. A row that is a dict or a `pandas.Series` has its
    columns by name.

    Raises:
        DataError: ``rows`` is not a list of rows, or a row has the wrong length.
    """
    if known.named and hasattr(rows, "iloc") and known.columns[0] in rows.index:
        rows = [dict(rows)]
    if known.named and isinstance(rows, list) and (by_name := dicts_to_columns(rows)):
        return by_name
    if not isinstance(rows, list | tuple):
        rows = np.asarray(rows)
    used = list(known.columns)
    names = known.layout
    expected = pluralize(len(names), "value") + (f": {list_names(names)}" if known.named else "")
    kinds = (list, tuple, np.ndarray)
    if isinstance(rows, np.ndarray) and rows.ndim == len(names) == 1:
        rows = rows[:, None]
    if isinstance(rows, np.ndarray) and rows.ndim != 2:
        rows = ()
    if not isinstance(rows, kinds) or not len(rows) or not all(isinstance(r, kinds) for r in rows):
        raise DataError(f"expected a list of rows, each with {expected}")
    if len(rows[0]) == len(used) < len(names):
        names = used
    for number, row in enumerate(rows):
        if len(row) != len(names):
            raise DataError(
                f"row {number} has {pluralize(len(row), 'value')}, but the model expects {expected}"
            )
    columns = rows.T if isinstance(rows, np.ndarray) else map(list, zip(*rows, strict=True))
    return dict(zip(names, columns, strict=True))


def dicts_to_columns(rows: Sequence[Any]) -> dict[str, object]:
    """Transpose rows that are all dicts, in which an absent key is a missing value; else return {}."""
    if not all(isinstance(row, Mapping) for row in rows):
        return {}
    keys = dict.fromkeys(key for row in rows for key in row)
    return {key: [row.get(key) for row in rows] for key in keys}


def to_arrow(data: object, name: str = "data") -> pa.Table:
    """Convert a data frame or a dict of columns (see `FrameReader`), or a SciPy matrix, to Arrow."""
    return matrix_to_arrow(data) if is_sparse_matrix(data) else FrameReader(data, name).arrow


def matrix_to_arrow(matrix: Any, column: str = SPARSE_COLUMN) -> pa.Table:
    """Return a SciPy sparse matrix as one Arrow column of sparse rows.

    Raises:
        DataError: It is not a matrix of real numbers.
    """
    if matrix.ndim != 2 or matrix.dtype.kind not in "buif":
        raise DataError(
            f"data: expected a sparse matrix of numbers, not {matrix.dtype} {list(matrix.shape)}"
        )
    matrix = matrix.tocsr()
    chunks = []
    for start in range(0, max(matrix.shape[0], 1), SPARSE_CHUNK_ROWS):
        rows = matrix[start : start + SPARSE_CHUNK_ROWS]  # a copy, so the caller's is not changed
        rows.sum_duplicates()
        indices = rows.indices.astype(np.int64)
        values = rows.data.astype(np.float64)
        chunks.append(pa.MapArray.from_arrays(pa.array(rows.indptr, pa.int32()), indices, values))
    return pa.table({column: pa.chunked_array(chunks)})


def sparse_rows(name: str, rows: Sequence[Any]) -> pa.Array:
    """Convert dicts from index to value to a column of sparse rows. JSON has the indices as strings.

    Raises:
        DataError: A row is something else.
    """
    entries = []
    for number, row in enumerate(rows):
        try:
            pairs = [(int(str(index)), float(value)) for index, value in (row or {}).items()]
            if not all(-(1 << 63) <= index < 1 << 64 for index, _ in pairs):
                raise ValueError
        except AttributeError, OverflowError, TypeError, ValueError:
            raise DataError(
                f'row {number}: column {name!r} must map 64-bit indices to numbers, as in {{"3": 0.5}}'
            ) from None
        entries.append([(index % (1 << 64), value) for index, value in pairs])
    return pa.array(entries, pa.map_(pa.uint64(), pa.float64()))


def with_labels(x: object, y: Any, names: tuple[str, ...] = ()) -> tuple[pa.Table, tuple[str, ...]]:
    """Return the data frame ``x`` with the labels ``y`` as its last columns, and those columns' names.

    Args:
        x: The features.
        y: One label or one list of classes per row, or a matrix or data frame [rows, targets].
        names: The label columns of an existing model. By default they are named as in ``y``. A matrix
            becomes one column of lists, unless there are several names.

    Raises:
        DataError: The shapes differ, or a label is among the features.
    """
    frame = to_arrow(x)
    own = (
        [name.strip()] if isinstance(name := getattr(y, "name", None), str) and name.strip() else []
    )
    if is_frame(y):
        table = to_arrow(y)
        own = table.column_names
        columns = table.select(names).columns if set(names) == set(own) else table.columns
        if all(name.isdecimal() for name in own):  # pandas' default names
            own = []
        elif len(names) > 1 and set(names) != set(own):
            raise DataError(f"data: y has the columns {list_names(own)}, not {list_names(names)}")
    elif len(names) > 1 or getattr(y, "ndim", 1) == 2:
        columns = list(np.atleast_2d(to_array(y, "y").T))
    else:
        columns = [y]
    if names:
        frame = frame.drop_columns([name for name in names if name in frame.column_names])
    elif shared := [name for name in own if name in frame.column_names]:
        raise DataError(f"data: the label {shared[0]!r} is also a column of x: drop it from x")
    else:
        names = tuple(own) or (unused_name(DEFAULT_LABEL, frame.column_names),)
    if len(names) == 1 < len(columns):
        columns = [np.stack(columns, axis=1)]
    if len(columns) != len(names):
        raise DataError(f"data: y has {len(columns)} of the model's {len(names)} targets")
    for name, values in zip(names, columns, strict=True):
        column = to_arrow({name: values})[0]
        if len(column) != len(frame):
            raise DataError(f"data: y has {len(column):,} rows, but x has {len(frame):,}")
        frame = frame.append_column(name, column)
    return frame, names


def write_frames(
    data: Any, paths: Sequence[Path], weights: Floats | None = None
) -> dict[str, object]:
    """Write data frames to new Parquet files, so that a run can be resumed and evaluated.

    Args:
        data: A data frame or a stream of Arrow batches with a label column, or ``(x, y)`` or
            ``(x, y, x_test, y_test)`` with data frames or sparse matrices as the features. A stream
            is never held in memory.
        paths: The files to create, for the training rows and for any test rows.
        weights: The sample weights of the rows of ``x``.

    Returns:
        The recipe values that load the files, by dotted key.

    Raises:
        DataError: ``data`` is not a data frame.
        UserError: A file already exists.
        NotReady: The disk is full, or the directory is not writable.
    """
    keys: dict[str, object] = {"data.source": "parquet"}
    files: list[Iterable[pa.Table]]
    if is_stream(data):
        stream = stream_dataset(data) if is_ray_dataset(data) else data
        files = [unify_stream(stream, paths[0].parent)]
    elif is_frame(data):
        files = [[to_arrow(data)]]
    else:
        frame, label = with_labels(*data[:2])
        if weights is not None:
            if WEIGHTS_COLUMN in frame.column_names:  # as in the file of an earlier run
                frame = frame.drop_columns(WEIGHTS_COLUMN)
            frame = frame.append_column(WEIGHTS_COLUMN, pa.array(weights))
            keys["data.sample_weight"] = WEIGHTS_COLUMN
        files = [[frame], [with_labels(data[2], data[3], label)[0]]] if len(data) > 2 else [[frame]]
        keys["data.label"] = list(label) if len(label) > 1 else label[0]
    for key, frames, path in zip(("data.path", "data.test_path"), files, paths, strict=False):
        keys[key] = str(path)
        require_absent(path)
        rest = iter(frames)
        first = next(rest)  # this reads a whole stream, whose own errors must pass unchanged
        try:
            schema = first.schema.remove_metadata()
            with (
                writing(path),
                open(path, "xb", opener=private_opener) as file,
                pq.ParquetWriter(file, schema) as out,
            ):
                for frame in chain([first], rest):
                    out.write_table(frame)
        except pa.ArrowException as error:
            raise DataError(f"data: cannot be stored as Parquet: {error}") from None
    return keys
