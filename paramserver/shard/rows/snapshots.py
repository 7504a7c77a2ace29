"""Keeps the rows that `ReadSnapshot` has pinned, and serves them to the driver that asked for them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np

from paramserver.config import KEY_BYTES, MAX_PUSH_BYTES, Keys, RowBlock
from paramserver.errors import BadMessage, NotReady
from paramserver.rpc import Handler, Request, Response, collect_handlers, handles
from paramserver.shard.rows.messages import (
    CountRows,
    CountRowsReply,
    KeepPinned,
    PinnedRowsReply,
    PinnedStore,
    ReadRows,
)
from paramserver.shard.rows.partition import RowSnapshot
from paramserver.shard.rows.scan import chunk_rows, sorted_keys

UNPIN_TIMEOUTS = 3
"""A snapshot's rows are unpinned if its driver is silent for this many times ``cluster.timeout``."""
MAX_SNAPSHOTS = 64
COUNTED_CHUNKS = 8
"""The maximum number of chunks of keys that one `CountRows` request examines."""
MIN_EXAMINED = 1024
"""The minimum number of keys that `ReadRows` examines at a time, since some keys may have no row."""


@dataclass(slots=True)
class _PinnedTable:
    """The snapshots of one table's sparse rows that a driver is reading, by slice.

    It also caches the sorted keys of the sparse table that is currently being read.
    """

    table: tuple[str, int]
    slices: dict[int, RowSnapshot] = field(default_factory=dict)
    expiry: asyncio.TimerHandle | None = None
    sorting: tuple[PinnedStore, asyncio.Future[Keys]] | None = None


class RowSnapshotService:
    """Holds one shard's pinned rows by snapshot name, and serves the requests that read them.

    The rows stay readable even if their slice is handed off to another primary.

    Args:
        duration: Seconds after which rows are unpinned unless the driver asks to keep them.
    """

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self._pinned: dict[str, _PinnedTable] = {}

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        return collect_handlers(self)

    def hold(self, name: str, table: tuple[str, int], slices: Mapping[int, RowSnapshot]) -> None:
        """Take ownership of the row snapshots of a table's slices, and keep them under ``name``.

        A snapshot that is already kept for the same name and slice is released.

        Raises:
            NotReady: There are too many snapshots; the caller must release its own.
        """
        if name not in self._pinned and len(self._pinned) >= MAX_SNAPSHOTS:
            raise NotReady(f"this shard is serving {MAX_SNAPSHOTS} checkpoints already: retry")
        held = self._pinned.setdefault(name, _PinnedTable(table))
        for index, snapshot in slices.items():
            if index in held.slices:
                held.slices[index].release()
            held.slices[index] = snapshot
        self._renew(name)

    def retain(self, tables: Collection[tuple[str, int]]) -> None:
        """Unpin the rows of every table that is not in ``tables``, which are (name, attempt) pairs."""
        for name, held in [*self._pinned.items()]:
            if held.table not in tables:
                self._end(name)

    def _renew(self, name: str) -> None:
        held = self._pinned[name]
        if held.expiry is not None:
            held.expiry.cancel()
        held.expiry = asyncio.get_running_loop().call_later(self._duration, self._end, name)

    def _end(self, name: str) -> None:
        held = self._pinned.pop(name)
        if held.expiry is not None:
            held.expiry.cancel()
        for snapshot in held.slices.values():
            snapshot.release()

    @handles(KeepPinned)
    def _renew_or_release(self, request: Request[KeepPinned]) -> Response:
        if request.message.snapshot in self._pinned:
            (self._end if request.message.release else self._renew)(request.message.snapshot)
        return Response(PinnedRowsReply())

    def _snapshot(self, pinned: PinnedStore) -> RowSnapshot:
        """Return the snapshot that ``pinned`` refers to, or raise `NotReady` if it has expired.

        Call this again after every ``await``, because the snapshot may have been released meanwhile.
        """
        held = self._pinned.get(pinned.snapshot)
        snapshot = held.slices.get(pinned.slice) if held is not None else None
        if snapshot is None or snapshot.n != pinned.updates:
            raise NotReady(f"the snapshot of slice {pinned.slice} has expired")
        if pinned.store >= len(snapshot.sizes):
            raise BadMessage(f"the table has no store of rows with index {pinned.store}")
        return snapshot

    async def _keys_from(self, pinned: PinnedStore, start: int) -> Keys:
        """Return the sorted keys of a snapshot's rows, beginning at the key ``start``.

        The result may include keys that have no row in the snapshot.
        """
        snapshot, held = self._snapshot(pinned), self._pinned[pinned.snapshot]
        if held.sorting is None or held.sorting[0] != pinned:
            held.sorting = pinned, sorted_keys(snapshot, pinned.store)
        keys = await asyncio.shield(held.sorting[1])  # a retry shares it
        return keys[keys.searchsorted(np.uint64(start)) :]

    @handles(CountRows)
    async def _count(self, request: Request[CountRows]) -> Response:
        pinned, start = request.message.pinned, request.message.start
        snapshot, store = self._snapshot(pinned), pinned.store
        tables = snapshot.partition.tables
        if not start and (store >= len(tables) or tables[store].expire_after is None):
            return Response(CountRowsReply(snapshot.sizes[store], None))
        keys, rows = await self._keys_from(pinned, start), 0
        size = chunk_rows(snapshot.partition.widths[store])
        stop = COUNTED_CHUNKS * size
        for at in range(0, min(stop, len(keys)), size):
            rows += len(self._snapshot(pinned).read(store, keys[at : at + size]).keys)
            await asyncio.sleep(0)
        return Response(CountRowsReply(rows, int(keys[stop]) if stop < len(keys) else None))

    @handles(ReadRows)
    async def _read(self, request: Request[ReadRows]) -> Response:
        message, pinned = request.message, request.message.pinned
        width, left = self._snapshot(pinned).partition.widths[pinned.store], message.rows
        if message.columns > width or left * (KEY_BYTES + 4 * message.columns) > MAX_PUSH_BYTES:
            raise BadMessage(f"cannot send {left} rows of {message.columns} columns of {width}")
        keys, blocks = await self._keys_from(pinned, message.start), list[RowBlock]()
        while left:
            if not len(keys):
                raise BadMessage(f"slice {pinned.slice} has fewer rows than were requested")
            size = min(max(left, MIN_EXAMINED), chunk_rows(width))
            blocks.append(self._snapshot(pinned).read(pinned.store, keys[:size]).part(0, left))
            keys, left = keys[size:], left - len(blocks[-1].keys)
            await asyncio.sleep(0)
        block = RowBlock(
            np.concatenate([block.keys for block in blocks]),
            np.concatenate([block.values[:, : message.columns] for block in blocks]),
        )
        return Response(PinnedRowsReply(), block.buffers())
