"""Tabular data that arrives as a stream of Arrow batches, and may not fit in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import pyarrow as pa

from nodes.builtin.data.readers.tabular.columns import cast_dictionaries
from nodes.builtin.data.readers.tabular.database import BATCH_BYTES, width_factor
from nodes.builtin.data.readers.tabular.frames import FrameReader
from nodes.builtin.data.readers.tabular.spool import Spool
from nodes.errors import DataError


def unify_stream(stream: Iterable[object], scratch: Path, name: str = "data") -> Iterator[pa.Table]:
    """Yield a stream's rows in order, as frames with one schema and of about `BATCH_BYTES`.

    A producer may infer types batch by batch, so that a column is all null in one batch, integer in the
    next and float in a third. The stream is therefore spooled to disk until its types are known.

    Args:
        stream: Arrow batches, or anything else that `FrameReader` accepts. It is read once.
        scratch: The directory for the temporary file.
        name: The stream's name in messages to the user.

    Raises:
        DataError: An item is not a data frame, the types of a column conflict, or there are no rows.
        NotReady: The disk is full.
    """
    spool = Spool(scratch)
    schema = pa.schema([])
    rows = 0
    size = 1
    categorical: set[str] = set()
    try:
        for item in stream:
            if isinstance(item, pa.RecordBatch | pa.Table) and not len(item):
                continue  # an empty partition may have no columns
            frame = FrameReader(item, name).arrow
            categorical |= FrameReader(frame, name, flatten=True).categorical
            frame = _decoded(frame)
            try:
                schema = pa.unify_schemas([schema, frame.schema], promote_options="permissive")
            except pa.ArrowException as error:
                raise DataError(f"{name}: the types change at row {rows:,}: {error}") from None
            rows = rows + len(frame)
            size = size + frame.nbytes
            for batch in frame.to_batches():
                spool.append(batch)
        if not rows:
            raise DataError(f"{name}: has no rows")
        # A power of two, so that the frames do not depend on how the producer cut the stream.
        group = 1 << (rows * BATCH_BYTES * width_factor(len(schema)) // size // 2).bit_length()
        try:
            for frame in _regroup(spool, schema, group):
                columns = zip(frame.column_names, frame.columns, strict=True)
                yield pa.table({n: _encoded(n, column, categorical) for n, column in columns})
        except pa.ArrowException as error:  # such as an integer that a float cannot hold
            raise DataError(f"{name}: the batches have no common types: {error}") from None
    finally:
        spool.close()


def _decoded(frame: pa.Table) -> pa.Table:
    """Replace dictionary columns by their values, because each batch has its own dictionary."""
    columns = [cast_dictionaries(column, lambda kind: kind.value_type) for column in frame.columns]
    return pa.table(columns, names=frame.column_names)


def _encoded(
    name: str, column: pa.Array | pa.ChunkedArray, categorical: set[str]
) -> pa.Array | pa.ChunkedArray:
    """Dictionary-encode a column, or its nested fields, if ``categorical`` names them.

    The encoding tells later readers that the values are categories.
    """
    if pa.types.is_struct(column.type) and any(one.startswith(f"{name}.") for one in categorical):
        objects = column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
        names = objects.type.names
        fields = [_encoded(f"{name}.{n}", objects.field(n), categorical) for n in names]
        return pa.StructArray.from_arrays(fields, names, mask=objects.is_null())
    is_scalar = not pa.types.is_nested(column.type)
    return column.dictionary_encode() if name in categorical and is_scalar else column


def _regroup(spool: Spool, schema: pa.Schema, rows: int) -> Iterator[pa.Table]:
    """Yield the spooled rows with the types of ``schema``, ``rows`` at a time."""
    pending = [schema.empty_table()]
    count = 0
    for batch in spool:
        pending.append(pa.table(batch))
        count += len(batch)
        while count >= rows:
            frame = pa.concat_tables(pending, promote_options="permissive")
            yield frame.slice(0, rows)
            pending = [frame.slice(rows)]
            count = count - rows
    if count:
        yield pa.concat_tables(pending, promote_options="permissive")
