"""Writes the rows of a sparse table to a Parquet file, and reads rows from such files.

Only one batch is in memory at a time. Generators own the files, and a thread advances them, so that a
slow disk does not block the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from paramserver.base import (
    Floats,
    SerialExecutor,
    committed_files,
    join_first,
    open_atomic,
    regular_file_size,
)
from paramserver.config import KEY_BYTES, Ids
from paramserver.errors import UserError

Batch = tuple[Ids, Floats]

BATCH_BYTES = 8 << 20
"""The most bytes of ids and float32 weights in a batch that is read."""
READ_BUFFER_BYTES = 1 << 20
"""The size of pyarrow's read buffer.

Without one, pyarrow reads a whole row group, which may be the whole file.
"""
MAX_LISTED_COLUMNS = 10


@contextlib.asynccontextmanager
async def _thread_for(generator: Generator[Any, Any]) -> AsyncIterator[SerialExecutor]:
    """Yield a thread on which to advance ``generator``, and close the generator there at the end."""
    thread = SerialExecutor("parquet")
    try:
        yield thread
    finally:
        closed = thread.submit(generator.close)  # after a canceled call that is still running
        thread.shutdown(wait=False)
        await asyncio.shield(closed)


async def write_batches(path: Path, dim: int, batches: AsyncIterator[Batch]) -> int:
    """Write batches to a file, and count their rows; see `SparseTableClient.export_parquet`."""
    writer = _writer(path, dim)
    rows = 0
    async with _thread_for(writer) as thread:
        await thread.submit(next, writer)
        async for batch in batches:
            await thread.submit(writer.send, batch)
            rows += len(batch[0])
        await thread.submit(writer.send, None)
    return rows


def _writer(path: Path, dim: int) -> Generator[None, Batch | None]:
    """Return a generator that writes each batch passed to its ``send`` to a Parquet file.

    Sending None completes the file. Closing the generator before that discards the file.
    """
    if not os.path.isdir(path.parent) or not os.access(path.parent, os.W_OK):
        raise UserError(f"cannot export to {path}: {path.parent} is not a writable local directory")
    if os.path.exists(path) and not os.path.isfile(path):
        raise UserError(f"cannot export to {path}: it exists, and is not a regular file")
    schema = pa.schema({"id": pa.int64(), "weights": pa.list_(pa.float32(), dim)})
    # Trained weights neither repeat nor compress.
    options = {"use_dictionary": False, "compression": "none", "write_page_checksum": True}
    with (
        open_atomic(path, concurrent=True) as file,
        pq.ParquetWriter(file, schema, **options) as writer,
    ):
        while (batch := (yield)) is not None:
            ids, weights = batch
            lists = pa.FixedSizeListArray.from_arrays(weights.reshape(-1), dim)
            writer.write_batch(pa.record_batch([ids, lists], schema=schema))
    yield


@dataclass(frozen=True, slots=True)
class ParquetRows:
    """The rows in a Parquet file or a directory of them; see `SparseTableClient.import_parquet`."""

    path: Path
    dim: int
    id_column: str
    weights_column: str

    async def check(self) -> int:
        """Read all rows, and return the number of batches. Raise `UserError` if a row is invalid."""
        batches = self._batches()
        count = 0
        async with _thread_for(batches) as thread:
            while await thread.submit(next, batches, None) is not None:
                count += 1
        return count

    async def read_into(self, consume: Callable[[Ids, Floats], Awaitable[None]]) -> int:
        """Await ``consume`` for each batch in turn, and return the number of rows."""
        batches = self._batches()
        rows = 0
        async with _thread_for(batches) as thread:
            while (batch := await thread.submit(next, batches, None)) is not None:
                await consume(*batch)
                rows += len(batch[0])
        return rows

    def _batches(self) -> Generator[Batch]:
        file = self.path
        try:
            if not (files := [*_data_files(self.path)]):
                raise ValueError("the directory has no data files")
            if self.path.is_dir():
                files = committed_files(files)
            for file in files:
                yield from self._read(file)
        except (OSError, ValueError, pa.ArrowException) as error:
            reason = " ".join(str(error).split())
            raise UserError(f"cannot import {file}: {reason}") from None

    def _read(self, file: Path) -> Iterator[Batch]:
        regular_file_size(file)  # refuses a pipe, which would block
        size = max(BATCH_BYTES // (KEY_BYTES + 4 * self.dim), 1)
        first = 0
        with pq.ParquetFile(
            file, buffer_size=READ_BUFFER_BYTES, pre_buffer=False, page_checksum_verification=True
        ) as reader:
            self._check_schema(reader.schema_arrow)
            columns = [self.id_column, self.weights_column]
            # A batch of much longer lists than the table's rows might not fit in memory.
            if (sample := next(reader.iter_batches(1, columns=columns), None)) is not None:
                self._convert(sample, 0)
            for batch in reader.iter_batches(size, columns=columns, use_threads=False):
                yield self._convert(batch, first)
                first += len(batch)
            if first != reader.metadata.num_rows:
                raise ValueError(
                    f"only {first} of its {reader.metadata.num_rows} rows are readable"
                )

    def _check_schema(self, schema: pa.Schema) -> None:
        """Raise ValueError unless a file has both columns, with suitable types."""
        for option, name in ("id_column", self.id_column), ("weights_column", self.weights_column):
            if schema.names.count(name) != 1:
                names = join_first([*map(repr, schema.names)], MAX_LISTED_COLUMNS)
                raise ValueError(f"it needs one column {name!r}, but has {names}: pass {option}")
        ids = schema.field(self.id_column).type
        weights = schema.field(self.weights_column).type
        if not pa.types.is_integer(ids):
            raise ValueError(f"column {self.id_column!r} must have integers, not {ids}")
        is_list = isinstance(weights, pa.ListType | pa.LargeListType | pa.FixedSizeListType)
        if not is_list or not pa.types.is_floating(weights.value_type):
            raise ValueError(
                f"column {self.weights_column!r} must have lists of floats, not {weights}"
            )

    def _convert(self, batch: pa.RecordBatch, first: int) -> Batch:
        """Convert the rows from number ``first`` on, or raise ValueError for an invalid row."""

        def refuse(invalid: npt.ArrayLike, problem: str) -> None:
            rows = np.flatnonzero(np.asarray(invalid))
            if len(rows):
                raise ValueError(f"row {first + rows[0]}, counted from 0, has {problem}")

        ids = batch[self.id_column]
        lists = batch[self.weights_column]
        refuse(ids.is_null(), f"a null in column {self.id_column!r}")
        refuse(lists.is_null(), f"a null in column {self.weights_column!r}")
        lengths = np.asarray(lists.value_lengths())
        wrong = lengths != self.dim
        if wrong.any():
            refuse(wrong, f"{lengths[wrong][0]} weights, but the table's dim is {self.dim}")
        with np.errstate(over="ignore", invalid="ignore"):  # pyarrow converts a null to NaN
            weights = np.asarray(lists.flatten()).astype(np.float32, copy=False)
        weights = weights.reshape(-1, self.dim)
        refuse(
            ~np.isfinite(weights).all(axis=1), "a weight that is null, NaN or infinite in float32"
        )
        return np.asarray(ids).astype(np.int64, copy=False), weights


def _data_files(path: Path) -> Iterator[Path]:
    """Yield a file, or the files below a directory, except markers such as Spark's ``_SUCCESS``."""
    if not path.is_dir():
        yield path
        return
    for entry in sorted(path.iterdir()):
        if entry.name == "_temporary":
            raise ValueError("it contains _temporary, so the job that writes it has not finished")
        if not entry.name.startswith(("_", ".")):
            yield from _data_files(entry)
