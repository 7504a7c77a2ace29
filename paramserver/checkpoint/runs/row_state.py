"""Moves a run's rows between its shards and its files, with a few megabytes in memory.

The weights are in the model file (`paramserver.checkpoint.rows`). A checkpoint's state file has:

    rows.<name>.state         float32 [rows, columns]: the rest of each row's record, in the same order
    candidates.<name>.keys    uint64 [ids], ascending: the ids that are not admitted yet
    candidates.<name>.counts  float32 [ids, 2]: their records
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paramserver.checkpoint.rows import ROWS_PREFIX, MappedRows, RowWriter, row_tensors
from paramserver.checkpoint.runs.row_transfer import PinnedRows, RowSource
from paramserver.checkpoint.tensors import (
    MappedTensors,
    TensorInfo,
    TensorWriter,
    extend_safetensors,
)
from paramserver.config import RowBlock, RowsSpec, TableSpec
from paramserver.errors import BadCheckpoint
from paramserver.shard import COUNTER_WIDTH, store_widths, warm_records


def _state_tensor(table: str) -> str:
    return f"{ROWS_PREFIX}{table}.state"


def _candidate_tensors(table: str) -> tuple[str, str]:
    return f"candidates.{table}.keys", f"candidates.{table}.counts"


def _with_admission(spec: TableSpec) -> list[str]:
    return [name for name, rows in spec.sparse_tables if rows.admit_after > 1]


async def write_rows(
    pinned: PinnedRows, spec: TableSpec, dense: Path, model: Path, state: Path | None = None
) -> None:
    """Write pinned rows to files, each atomically.

    Args:
        pinned: The rows.
        spec: Their table.
        dense: A model file without rows.
        model: Becomes a copy of ``dense`` with the rows' weights; it may be the same file.
        state: A checkpoint's state file, which gets all else that resuming needs.

    Raises:
        RequestFailed: A shard has failed, or has unpinned the rows.
        NotReady: A file cannot be written.
    """
    loop, tables = asyncio.get_running_loop(), spec.sparse_tables
    counters = [*enumerate(_with_admission(spec), len(tables))] if state is not None else []
    counts = [await pinned.count(store) for store in range(len(tables) + len(counters))]
    in_model: dict[str, TensorInfo] = {}
    in_state: dict[str, TensorInfo] = {}
    for (name, rows), count in zip(tables, map(sum, counts), strict=False):
        in_model |= row_tensors(name, count, rows.dim)
        in_state[_state_tensor(name)] = TensorInfo("F32", (count, rows.width - rows.dim))
    for store, name in counters:
        keys, values = _candidate_tensors(name)
        in_state[keys] = TensorInfo("U64", (sum(counts[store]),))
        in_state[values] = TensorInfo("F32", (sum(counts[store]), COUNTER_WIDTH))

    async with contextlib.AsyncExitStack() as stack:
        weights = await stack.enter_async_context(_extending(dense, model, in_model))
        rest: TensorWriter | None = None
        if state is not None:
            rest = await stack.enter_async_context(_extending(state, state, in_state))

        def append_rows(writer: RowWriter, name: str, dim: int, block: RowBlock) -> None:
            writer.append(RowBlock(block.keys, block.values[:, :dim]))
            if rest is not None:
                rest.append(_state_tensor(name), block.values[:, dim:])

        def append_candidates(name: str, block: RowBlock) -> None:
            assert rest is not None
            keys, values = _candidate_tensors(name)
            rest.append(keys, block.keys)
            rest.append(values, block.values)

        for store, (name, rows) in enumerate(tables):
            columns = rows.dim if rest is None else rows.width
            writer = RowWriter(weights, name, sum(counts[store]), rows.dim)
            async for block in pinned.blocks(store, counts[store], columns):
                await loop.run_in_executor(None, append_rows, writer, name, rows.dim, block)
        for store, name in counters:
            async for block in pinned.blocks(store, counts[store], COUNTER_WIDTH):
                await loop.run_in_executor(None, append_candidates, name, block)


@contextlib.asynccontextmanager
async def _extending(
    source: Path, target: Path, added: Mapping[str, TensorInfo]
) -> AsyncIterator[TensorWriter]:
    """Wrap the context manager `extend_safetensors` for use on the event loop.

    Entering and exiting it involve blocking file I/O, so both run in an executor.
    """
    loop, stack = asyncio.get_running_loop(), contextlib.ExitStack()
    try:
        file = extend_safetensors(source, target, added)
        yield await loop.run_in_executor(None, stack.enter_context, file)
    except BaseException as error:
        await loop.run_in_executor(None, stack.__exit__, type(error), error, error.__traceback__)
        raise
    await loop.run_in_executor(None, stack.close)


@dataclass(frozen=True, slots=True)
class _SavedRecords:
    """Reads the records of a sparse table from a checkpoint; implements `RowSource`.

    The first columns of each record come from ``rows``, and any remaining columns from ``state``.
    """

    rows: MappedRows
    width: int
    state: MappedTensors

    def offsets(self, slices: int) -> list[int]:
        return self.rows.offsets(slices)

    def read(self, start: int, stop: int) -> RowBlock:
        block = self.rows.read(start, stop)
        if self.width == self.rows.dim:
            return block
        rest = self.state.read(_state_tensor(self.rows.name), start, stop)
        return RowBlock(block.keys, np.concatenate((block.values, rest), axis=1))


@dataclass(frozen=True, slots=True)
class _WarmRecords:
    """A `RowSource` that yields a saved model's rows with fresh optimizer state, for a warm start."""

    rows: MappedRows
    spec: RowsSpec

    @property
    def width(self) -> int:
        return self.spec.width

    def offsets(self, slices: int) -> list[int]:
        return self.rows.offsets(slices)

    def read(self, start: int, stop: int) -> RowBlock:
        block = self.rows.read(start, stop)
        return RowBlock(block.keys, warm_records(self.spec, block))


def saved_rows(spec: TableSpec, model: Path, state: Path) -> list[RowSource]:
    """Memory-map the sparse tables in a checkpoint's files, and return one reader per row store.

    The readers keep working if the files are deleted.

    Raises:
        BadCheckpoint: The files do not match the table.
    """
    if not spec.rows:
        return []
    tables, rest = MappedRows.open(model), MappedTensors(state)
    if {n: rows.dim for n, rows in tables.items()} != {n: r.dim for n, r in spec.sparse_tables}:
        raise BadCheckpoint(f"{model}: its sparse tables do not match the run's")
    sources: list[RowSource] = []
    for name, rows in spec.sparse_tables:
        expected = TensorInfo("F32", (len(tables[name]), rows.width - rows.dim))
        if rest.tensors.get(_state_tensor(name)) != expected:
            raise BadCheckpoint(f"{state} does not match sparse table {name!r}")
        sources.append(_SavedRecords(tables[name], rows.width, rest))
    for name in _with_admission(spec):
        candidates = MappedRows(rest, name, *_candidate_tensors(name))
        if candidates.dim != COUNTER_WIDTH:
            raise BadCheckpoint(f"{state} does not match sparse table {name!r}")
        sources.append(_SavedRecords(candidates, COUNTER_WIDTH, rest))
    return sources


def warm_rows(spec: TableSpec, tables: Mapping[str, MappedRows]) -> list[RowSource | None]:
    """Return the initial records of each store of rows, for a warm start from a model's ``tables``.

    A table of the model is used only if ``spec`` has a sparse table with the same name and dimension.
    The other stores get None, and start empty.
    """
    sources: list[RowSource | None] = [
        _WarmRecords(tables[name], rows)
        if name in tables and tables[name].dim == rows.dim
        else None
        for name, rows in spec.sparse_tables
    ]
    return sources + [None] * (len(store_widths(spec)) - len(sources))
