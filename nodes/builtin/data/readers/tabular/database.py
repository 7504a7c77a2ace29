"""Connections to DuckDB, and query results as Arrow batches of bounded size."""

from __future__ import annotations

import contextlib
import functools
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import duckdb
import pyarrow as pa

QUERY_MEMORY = "400MB"
"""The memory limit of a query.

It is the same on every machine, because the order of a result without ORDER BY can depend on when
DuckDB spills to disk.
"""
MAX_THREADS = 2
"""The number of DuckDB's parser threads. More threads would use memory and wait for the consumer."""
FETCH_ROWS = 2048
BATCH_BYTES = 16 << 20
WIDE_COLUMNS = 1000
"""The number of columns from which the fixed cost of each column in a batch begins to dominate."""


def width_factor(columns: int) -> int:
    """Return the factor by which to enlarge the batches of tabular data with many columns.

    Each column of a batch costs about 0.1 ms, however few rows it has. Batches of a fixed size would
    have a few dozen rows of a wide table, and the time would grow with the square of its columns.
    """
    return max(columns // WIDE_COLUMNS, 1)


def connect() -> duckdb.DuckDBPyConnection:
    """Connect to the database that parses files. It is shared, because opening one takes 30 ms."""
    connection = _parser().cursor()
    # The buffer lets DuckDB parse the next batch while the caller converts this one.
    return connection.execute("SET enable_progress_bar = false; SET streaming_buffer_size = '32MB'")


def connect_limited(memory: int) -> duckdb.DuckDBPyConnection:
    """Connect to a shared DuckDB database that has a memory limit and cannot spill to disk.

    The limit is ``memory`` bytes, rounded up to the next higher power of two.
    """
    return _limited(1 << memory.bit_length()).cursor().execute("SET enable_progress_bar = false")


@contextlib.contextmanager
def private_database(scratch: Path | None) -> Iterator[duckdb.DuckDBPyConnection]:
    """Open a database with one thread that spills to a directory under ``scratch``."""
    with (
        tempfile.TemporaryDirectory(prefix="paramserver-", dir=scratch) as spill,
        _open(1, QUERY_MEMORY, spill) as connection,
    ):
        yield connection


@functools.cache
def _parser() -> duckdb.DuckDBPyConnection:
    # No limit: a scan's memory does not grow with its rows, but is reserved for each column.
    return _open(MAX_THREADS, "-1", "")


@functools.cache
def _limited(memory: int) -> duckdb.DuckDBPyConnection:
    return _open(1, f"{memory}B", "")


def _open(threads: int, memory_limit: str, spill: str) -> duckdb.DuckDBPyConnection:
    connection = duckdb.connect(
        config={
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "python_enable_replacements": False,
            "enable_external_file_cache": False,
            "memory_limit": memory_limit,
            "temp_directory": spill,
            "threads": threads,
        }
    )
    connection.execute("SET GLOBAL TimeZone = 'UTC'")
    return connection


def stream(connection: duckdb.DuckDBPyConnection, query: str) -> Iterator[pa.RecordBatch]:
    """Run a query and yield its rows in order, in batches of about `BATCH_BYTES`.

    Raises:
        duckdb.Error: The query failed, possibly after some batches.
    """
    reader = connection.sql(query).to_arrow_reader(FETCH_ROWS)
    try:
        yield from coalesce(reader)
    except (OSError, pa.ArrowException) as error:  # how Arrow passes on DuckDB's errors
        raise duckdb.Error(str(error)) from None


def coalesce(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Join consecutive batches until they reach `BATCH_BYTES`."""
    pending = []
    size = 0
    for batch in batches:
        pending.append(batch)
        size += batch.get_total_buffer_size()
        if size >= BATCH_BYTES * width_factor(batch.num_columns):
            joined = pa.concat_batches(pending)
            pending = []
            size = 0
            yield joined
    if pending:
        yield pa.concat_batches(pending)


def literal(text: str) -> str:
    """Quote a string for SQL."""
    return "'" + text.replace("'", "''") + "'"


def identifier(name: str) -> str:
    """Quote a table or column name for SQL."""
    return '"' + name.replace('"', '""') + '"'


def summarize(error: Exception) -> str:
    """Return the first paragraph of a DuckDB error as one line."""
    return " ".join(str(error).partition("\n\n")[0].split())[:500]
