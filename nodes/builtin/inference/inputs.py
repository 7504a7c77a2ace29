"""Streams a file, a data frame or an array as a trained model's preprocessed inputs."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.encoded import Encoded, IdBatch, KnownIds, Labels, RawFeatures
from nodes.builtin.data.images.load import list_inputs, list_labeled, read_for_model
from nodes.builtin.data.readers.arrays import infer_objects, is_frame, write_arrays
from nodes.builtin.data.readers.npz import match_channel_order
from nodes.builtin.data.readers.rows import infer_format, read_features, read_labeled
from nodes.builtin.data.remote.mirror import local_path
from nodes.builtin.data.schema import Schema
from nodes.builtin.models.forward import MAX_BATCH_ROWS
from nodes.errors import DataError
from nodes.run.locations import ARRAYS_FILE
from paramserver.base.arrays import Doubles, Floats
from paramserver.base.wording import suppress_echo
from paramserver.config.sections import expand_path

MAX_BATCH_VALUES = 1 << 22
"""Sparse rows are made dense in batches of at most this many values, or one row."""


@dataclass(frozen=True)
class InputOptions:
    """How to read a table for a trained model.

    Attributes:
        config: The format keys, `missing` and `on_error`. Its `sql` is never used.
        label: The label column, if it is not where it was in training.
        sql: A query that the user gave explicitly.
        known_ids: The ids of a sparse model, to count the others.
    """

    config: DataConfig = DataConfig(source="digits")  # noqa: RUF009 (immutable)
    label: str | int | None = None
    sql: str | None = None
    known_ids: KnownIds | None = None


class InputBatch(NamedTuple):
    """Some preprocessed rows.

    Attributes:
        x: float32 features [rows, features].
        y: Their labels, if those were asked for.
        ids: Their ids, if the model reads any.
    """

    x: Floats
    y: Labels | Doubles | None
    ids: IdBatch | None = None


@dataclass(frozen=True)
class InputBatches:
    """Preprocessed rows in their original order.

    Attributes:
        rows: Their number, including any that the options leave out of an evaluation.
        batches: The rows.
        files: The file of each row, if they are images or videos.
    """

    rows: int
    batches: Iterator[InputBatch]
    files: Sequence[str] = ()


@contextlib.contextmanager
def open_inputs(
    data: Any, schema: Schema, options: InputOptions, *, labeled: bool = False
) -> Iterator[InputBatches]:
    """Open data for prediction or evaluation. Tables and images need bounded memory.

    Args:
        data: A path, a data frame or a dict of columns. Without labels also an array or a list of
            rows; with labels also ``(x, y)``.
        schema: The model's schema.
        options: How to read a table.
        labeled: Read the labels too: class indices, or targets in their original units.

    Raises:
        DataError: The data is missing or invalid, or does not match the model.
    """
    with contextlib.ExitStack() as stack:
        if isinstance(data, str | Path):
            try:
                data = expand_path(data)
            except ValueError as error:
                raise DataError(str(error)) from None
            data = stack.enter_context(local_path(data))
        yield stack.enter_context(_open_local(data, schema, options, labeled=labeled))


@contextlib.contextmanager
def _open_local(
    data: Any, schema: Schema, options: InputOptions, *, labeled: bool
) -> Iterator[InputBatches]:
    is_pair = isinstance(data, list | tuple) and len(data) == 2
    if labeled and not (isinstance(data, Path) or is_frame(data) or is_pair):
        raise DataError(
            f"data: expected a file, a data frame or arrays (x, y), not {type(data).__name__}"
        )
    if _is_tabular(data, schema, options, labeled=labeled):
        with _open_tabular(data, schema, options, labeled=labeled) as batches:
            yield batches
        return
    if options.sql is not None:
        raise DataError("--sql applies only to tables")
    if isinstance(data, Path) and infer_format(data, schema) == "images":
        yield _open_images(data, schema, options.config, labeled=labeled)
        return
    if labeled:
        x, y = _read_labeled(data, schema, options.config)
    elif isinstance(data, Path):
        x, y = read_features(data, schema), None
    else:
        x, y = _to_array(data, schema), None
    yield InputBatches(len(x), _array_batches(x, y, schema))


def _is_tabular(data: Any, schema: Schema, options: InputOptions, *, labeled: bool) -> bool:
    if schema.tabular is not None:
        return True
    if isinstance(data, Path):
        return infer_format(data, schema) == "tabular"
    return is_frame(data) and (labeled or options.sql is not None)


@contextlib.contextmanager
def _open_tabular(
    data: Any, schema: Schema, options: InputOptions, *, labeled: bool
) -> Iterator[InputBatches]:
    from nodes.builtin.data.tabular.any_input import open_for_model  # slow to import

    # A program that predicts on frames with further columns need not hear of them in each call.
    with contextlib.ExitStack() as stack:
        with suppress_echo(not isinstance(data, Path)):
            inputs = stack.enter_context(
                open_for_model(
                    data,
                    schema,
                    options.config,
                    labeled=labeled,
                    label=options.label,
                    sql=options.sql,
                    known_ids=options.known_ids,
                )
            )
        yield InputBatches(inputs.rows, (part for x, y in inputs for part in _split(x, y)))


def _split(x: Encoded, y: Labels | None) -> Iterator[InputBatch]:
    step = min(max(MAX_BATCH_VALUES // max(x.width, 1), 1), MAX_BATCH_ROWS)
    for start in range(0, len(x), step):
        rows = slice(start, start + step)
        part = x[rows]
        yield InputBatch(part.to_dense(), None if y is None else y[rows], part.id_batch())


def _open_images(path: Path, schema: Schema, config: DataConfig, *, labeled: bool) -> InputBatches:
    files, y = list_labeled(path, schema) if labeled else (list_inputs(path, schema), None)
    skip = config.on_error == "skip" if labeled else None  # each file needs its prediction
    batches = (
        InputBatch(schema.transform.apply(x), None if y is None else y[rows])
        for rows, x in read_for_model(path, files, schema, skip=skip)
    )
    return InputBatches(len(files), batches, files)


def _array_batches(x: RawFeatures, y: Labels | None, schema: Schema) -> Iterator[InputBatch]:
    for start in range(0, len(x), MAX_BATCH_ROWS):
        rows = slice(start, start + MAX_BATCH_ROWS)
        batch = np.asarray(x[rows])
        with np.errstate(over="ignore", invalid="ignore"):
            prepared = schema.transform.apply(batch)
        if not np.isfinite(prepared).all():
            row, column = (int(i) for i in np.argwhere(~np.isfinite(prepared))[0])
            raise DataError(
                f"row {start + row}, feature {column}: {batch[row, column]!s} is not a finite float32"
            )
        yield InputBatch(prepared, None if y is None else y[rows])


def _read_labeled(data: Any, schema: Schema, config: DataConfig) -> tuple[RawFeatures, Labels]:
    """Read labeled rows. Arrays go through a temporary file, so they get the same validation."""
    if isinstance(data, Path):
        rows = read_labeled(data, schema, config)
        return rows.x, rows.y
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / ARRAYS_FILE
        write_arrays(data, path)
        try:
            return _read_labeled(path, schema, config)
        except DataError as error:
            raise DataError(str(error).replace(str(path), "data")) from None


def _to_array(x: Any, schema: Schema) -> RawFeatures:
    """Return raw features [rows, features] for a model that was not trained on a table."""
    if isinstance(x, Mapping):
        raise DataError("the model was trained without column names: pass an array of rows")
    try:
        raw = infer_objects(np.asarray(x))
    except ValueError as error:  # rows of different lengths
        raise DataError(f"cannot convert the features to an array: {error}") from None
    if raw.dtype.kind not in "buif":
        raise DataError(f"the features have dtype {raw.dtype}, expected numbers")
    features, shape = schema.features, schema.shape
    raw = raw[:, None] if raw.ndim == features == 1 else match_channel_order(raw, shape)
    if raw.ndim > 1 and raw.shape[1:] in ((features,), shape):
        return raw.reshape(len(raw), features)
    alternative = f" or [rows, {', '.join(map(str, shape))}]" if len(shape) > 1 else ""
    raise DataError(
        f"the features have shape {list(raw.shape)}, but the model expects [rows, "
        f"{features}]{alternative}"
    )
