"""Reads all pinned rows in key order, yielding to the event loop after each chunk of rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from paramserver.config import KEY_BYTES, Keys, RowBlock
from paramserver.shard.rows.changes import sort_distinct
from paramserver.shard.rows.partition import RowPartition, RowSnapshot

CHUNK_BYTES = 2 << 20
"""The bytes of rows that are read at a time, which takes about 10 ms."""
MAX_INLINE_SORT = 1 << 16


async def read_pinned(
    snapshot: RowSnapshot, store: int, *, changed: bool = False
) -> AsyncGenerator[RowBlock]:
    """Yield all records of one row store in a snapshot, in blocks with ascending keys.

    No block is empty, and other tasks may run between two blocks.

    Every replica yields the same records for the same version. The generator holds the sorted keys in
    memory, which takes 8 bytes per row.

    With ``changed``, it yields only an increment; see `RowSnapshot.read_changed`.
    """
    await _flush_gradually(snapshot.partition)
    keys = await sorted_keys(snapshot, store, changed=changed)
    read = snapshot.read_changed if changed else snapshot.read
    rows = chunk_rows(snapshot.partition.widths[store])
    for start in range(0, len(keys), rows):
        if start:
            await asyncio.sleep(0)
        await _flush_gradually(snapshot.partition)
        block = read(store, keys[start : start + rows])
        if len(block.keys):
            yield block


async def _flush_gradually(partition: RowPartition) -> None:
    while partition.unwritten:
        partition.write_chunk()
        await asyncio.sleep(0)


def chunk_rows(width: int) -> int:
    """Return how many records of ``width`` columns to read at a time; see `CHUNK_BYTES`."""
    return max(CHUNK_BYTES // (KEY_BYTES + 4 * width), 1)


def sorted_keys(
    snapshot: RowSnapshot, store: int, *, changed: bool = False
) -> asyncio.Future[Keys]:
    """Sort the distinct keys of one row store in a snapshot, and return a future of the result.

    With ``changed``, only the keys that have changed since the last checkpoint are included. The result
    may also contain keys that have no row in the snapshot.
    """
    loop = asyncio.get_running_loop()
    keys = snapshot.changed_keys(store) if changed else snapshot.keys(store)
    if len(keys) > MAX_INLINE_SORT:
        return loop.run_in_executor(None, sort_distinct, keys)
    done: asyncio.Future[Keys] = loop.create_future()
    done.set_result(sort_distinct(keys))
    return done
