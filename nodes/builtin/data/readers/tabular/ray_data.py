"""Reads a Ray Dataset as a stream of Arrow tables."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from nodes.errors import DataError

TENSOR_TYPES = ("ray.data.arrow_tensor", "ray.data.arrow_tensor_v2", "arrow.fixed_shape_tensor")
"""The extension types of tensors with one shape, which are stored as flat lists."""


def stream_dataset(dataset: Any) -> Iterator[pa.Table]:
    """Execute a Ray Dataset, and yield its blocks in order. Ray bounds the blocks in flight.

    Raises:
        DataError: A column has Python objects, or tensors of different shapes.
    """
    from ray.data import DataContext

    with contextlib.ExitStack() as stack:
        # By default, blocks arrive as their tasks finish, so each run would get another split.
        # Some readers consult the process's context instead of the dataset's.
        for context in (dataset.context, DataContext.get_current()):
            options = context.execution_options
            stack.callback(setattr, options, "preserve_order", options.preserve_order)
            options.preserve_order = True
        for block in dataset.iter_batches(batch_size=None, batch_format="pyarrow"):
            columns = map(_plain, block.column_names, block.columns, strict=True)
            yield pa.table(list(columns), names=block.column_names)


def _plain(name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Replace Ray's extension types, which Parquet readers do not know."""
    kind = getattr(column.type, "extension_name", "")
    if kind in TENSOR_TYPES:
        return pa.chunked_array([part.storage for part in column.chunks], column.type.storage_type)
    if kind.startswith("ray."):
        raise DataError(
            f"data: column {name!r} has Python objects or arrays of different shapes: convert it "
            "with map_batches, or remove it with drop_columns"
        )
    return column
