"""Streams a Spark DataFrame to the driver as Arrow batches, and converts Spark ML's vectors."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.errors import DataError
from paramserver.base import translate_spark_errors

CHUNK_BYTES = 2 << 20
"""The approximate maximum size of a serialized batch."""
CHUNKS_PER_FETCH = 16
"""The approximate number of serialized batches that the driver holds at a time."""
MAX_DENSIFIED = 1024
"""The longest sparse vectors that are converted to dense lists. Longer vectors stay sparse."""
BATCH_ROWS = 4096
SPARSE = 0
"""The value of a serialized vector's field ``type``."""


def select_columns(frame: Any, names: Collection[str]) -> list[Any]:
    """Return a DataFrame's columns by their exact names, which may contain dots.

    Raises:
        DataError: A name is missing or ambiguous, or a vector is nested in its column.
    """
    for name in names:
        count = frame.columns.count(name)
        if count != 1:
            problem = f"{count} columns named" if count else "no column"
            raise DataError(f"the DataFrame has {problem} {name!r} (it has {frame.columns})")
        kind = frame.schema[name].dataType
        if "VectorUDT" in kind.json() and name not in vector_columns(frame):
            raise DataError(f"column {name!r} has a vector inside it: select that as a column")
    return [frame["`" + name.replace("`", "``") + "`"] for name in names]


def vector_columns(frame: Any) -> list[str]:
    """Return the names of a DataFrame's columns of ML vectors."""
    return [field.name for field in frame.schema if field.dataType.typeName() == "vectorudt"]


def convert_vectors(vectors: pa.StructArray, *, sparse: bool) -> pa.Array:
    """Convert ML vectors, as Spark serializes them, to lists or to maps from index to value.

    Args:
        vectors: Dense and sparse vectors in any mixture, and nulls.
        sparse: Return maps without the zeros, instead of lists.
    """
    kinds, sizes, indices, values = vectors.flatten()
    stored_sparse = pc.equal(kinds, SPARSE).fill_null(False).to_numpy(zero_copy_only=False)
    counts = pc.list_value_length(values).fill_null(0).to_numpy()
    numbers = values.flatten().to_numpy(zero_copy_only=False)
    rows = np.repeat(np.arange(len(vectors)), counts)
    positions = np.arange(len(numbers)) - (np.cumsum(counts) - counts)[rows]
    positions[stored_sparse[rows]] = indices.flatten().to_numpy()
    if sparse:
        kept = numbers != 0
        lengths = np.bincount(rows[kept], minlength=len(vectors))
    else:
        lengths = np.where(stored_sparse, sizes.fill_null(0).to_numpy(), counts)
    starts = np.append(0, np.cumsum(lengths))
    nulls = np.append(vectors.is_null().to_numpy(zero_copy_only=False), False)
    offsets = pa.array(starts, pa.int32(), mask=nulls)
    if sparse:
        return pa.MapArray.from_arrays(offsets, pa.array(positions[kept]), pa.array(numbers[kept]))
    dense = np.zeros(starts[-1])
    dense[starts[rows] + positions] = numbers
    return pa.ListArray.from_arrays(offsets, pa.array(dense))


def convert_batch(batch: pa.RecordBatch, sparse: Mapping[str, bool]) -> Iterator[pa.RecordBatch]:
    """Yield an Arrow batch in parts, with its columns of Spark ML vectors converted to Arrow types.

    ``sparse`` maps the name of each such column to whether it becomes sparse rows.
    """
    step = BATCH_ROWS if sparse else max(len(batch), 1)  # densifying multiplies the size
    for start in range(0, len(batch), step):
        part = batch.slice(start, step)
        for name, is_sparse in sparse.items():
            column = convert_vectors(part[name], sparse=is_sparse)
            part = part.set_column(part.schema.get_field_index(name), name, column)
        yield part


def stream_frame(frame: Any) -> Iterator[pa.RecordBatch]:
    """Yield a DataFrame's rows in the order of its partitions, in bounded memory.

    The first vector of a column determines the column's type. If that vector is long and sparse, all
    vectors become maps from index to value. Otherwise they become lists.

    Raises:
        DataError: The DataFrame is invalid, or Spark failed to compute it.
    """
    if frame.isStreaming:
        raise DataError("cannot train on a streaming DataFrame: write it to a table, and read that")
    select_columns(frame, frame.columns)
    undecided = vector_columns(frame)
    sparse = dict[str, bool]()
    with translate_spark_errors("Spark failed to compute the DataFrame", DataError):
        for batch in _fetch(frame):
            for name in (name for name in undecided if name not in sparse):
                if first := batch[name].drop_null()[:1].to_pylist():
                    is_sparse = first[0]["type"] == SPARSE
                    sparse[name] = is_sparse and first[0]["size"] > MAX_DENSIFIED
                else:
                    index = batch.schema.get_field_index(name)
                    batch = batch.set_column(index, name, pa.nulls(len(batch)))
            yield from convert_batch(batch, sparse)


def _fetch(frame: Any) -> Iterator[pa.RecordBatch]:
    """Compute a DataFrame once, in parallel, and fetch it in small pieces.

    `toLocalIterator` alone would compute one partition at a time, and hold it in the driver's JVM
    however large it is. So the executors serialize numbered chunks, which a shuffle regroups.
    """
    from pyspark import StorageLevel, TaskContext

    limit = CHUNK_BYTES

    # Nested, so that it is shipped by value: peers started elsewhere leave executors without us.
    def serialize(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        key = TaskContext.get().partitionId() << 32
        for batch in batches:
            rows = max(len(batch) * limit // max(batch.nbytes, 1), 1)
            for start in range(0, len(batch), rows):
                sink = pa.BufferOutputStream()
                with pa.ipc.new_stream(sink, batch.schema) as writer:
                    writer.write_batch(batch.slice(start, rows))
                yield pa.record_batch({"key": [key], "chunk": [sink.getvalue().to_pybytes()]})
                key += 1

    names = frame.columns
    plain = frame.toDF(*(f"c{index}" for index in range(len(names))))  # mapInArrow fails on dots
    chunks = plain.mapInArrow(serialize, "key long, chunk binary").persist(StorageLevel.DISK_ONLY)
    try:
        fetches = chunks.count() // CHUNKS_PER_FETCH + 1
        for row in (
            chunks.repartitionByRange(fetches, "key").sortWithinPartitions("key").toLocalIterator()
        ):
            yield from (batch.rename_columns(names) for batch in pa.ipc.open_stream(row.chunk))
    finally:
        chunks.unpersist()
