"""Streams all rows of a table from its shards and back, a few megabytes at a time.

A slice keeps its rows in stores: one for each sparse table, and one for the ids that each table with
admission has not admitted yet. An argument ``store`` is an index into
`paramserver.shard.rows.partition.store_widths`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Protocol, TypeVar

import numpy as np

from paramserver.base import PROBE_TIMEOUT, gather_or_cancel
from paramserver.client import Deadline, GroupCall, RetryState, Router
from paramserver.cluster import Member
from paramserver.config import KEY_BYTES, RowBlock
from paramserver.errors import NotReady, ParamserverError, RequestFailed
from paramserver.rpc import RequestMessage
from paramserver.shard.messages import SliceRef
from paramserver.shard.rows.messages import (
    CountRows,
    KeepPinned,
    LoadRows,
    PinnedStore,
    ReadRows,
)

T = TypeVar("T")

CHUNK_BYTES = 2 << 20
MAX_UPLOADS = 4
"""The number of chunks that a restore has in memory."""


def _chunk_rows(columns: int) -> int:
    return max(CHUNK_BYTES // (KEY_BYTES + 4 * columns), 1)


class PinnedRows:
    """The rows that `SnapshotClient.snapshot` has pinned on the shards.

    Pinning is not replicated, so reading fails if one of the shards does. Take a new snapshot then.

    Attributes:
        id: The snapshot's name on the shards.
        holders: The shards that were asked to pin rows.
        slices: The shard and the update count of each pinned slice.
    """

    def __init__(self, router: Router, id_: str) -> None:
        self._router, self._pool, self._timeout = router, router.pool, router.timeout
        self.id = id_
        self.holders: dict[Member, None] = {}
        self.slices: dict[int, tuple[Member, int]] = {}

    async def keep(self) -> None:
        """Keep the rows pinned until cancelled."""
        while True:
            await asyncio.sleep(self._timeout / 2)
            await self._tell_holders(KeepPinned(self.id), self._timeout)

    async def release(self) -> None:
        """Ask the shards to unpin the rows. A shard that misses the request unpins them later."""
        timeout = min(PROBE_TIMEOUT, self._timeout)
        await self._tell_holders(KeepPinned(self.id, release=True), timeout)

    async def _tell_holders(self, message: KeepPinned, timeout: float) -> None:
        async def tell(holder: Member) -> None:
            with contextlib.suppress(ParamserverError):
                await self._pool.request(holder.address, message, timeout=timeout)

        if self.holders:
            await gather_or_cancel(map(tell, self.holders))

    async def count(self, store: int) -> list[int]:
        """Return the number of rows that each slice has in a store.

        Raises:
            RequestFailed: A shard has failed, or has unpinned the rows.
        """
        counts = [0] * len(self.slices)
        by_holder: dict[Member, list[int]] = {}
        for index, (holder, _) in sorted(self.slices.items()):
            by_holder.setdefault(holder, []).append(index)

        async def count_slices(indices: list[int]) -> None:
            for index in indices:
                start: int | None = 0
                while start is not None:
                    reply = await self._request(index, CountRows(self._store(index, store), start))
                    counts[index], start = counts[index] + reply.rows, reply.resume_at

        await gather_or_cancel(map(count_slices, by_holder.values()))
        return counts

    async def blocks(
        self, store: int, counts: Sequence[int], columns: int
    ) -> AsyncIterator[RowBlock]:
        """Yield the first ``columns`` of a store's rows, in the order of their keys.

        ``counts`` is what `count` returned for that store.

        Raises:
            RequestFailed: See `count`.
        """
        for index, count in enumerate(counts):
            start = 0
            for offset in range(0, count, _chunk_rows(columns)):
                rows = min(count - offset, _chunk_rows(columns))
                block = RowBlock(np.empty(rows, np.uint64), np.empty((rows, columns), np.float32))
                message = ReadRows(self._store(index, store), start, rows, columns)
                await self._request(index, message, block.buffers())
                start = int(block.keys[-1]) + 1
                yield block

    def _is_replica(self, holder: Member) -> bool:
        """Return True if the shard ``holder`` is still a replica of at least one slice of the table."""
        entry, members = self._router.entry, self._router.source.view.map.members
        return any(members[at].id == holder.id for block in entry.blocks for at in block.chain)

    def _store(self, index: int, store: int) -> PinnedStore:
        return PinnedStore(self.id, index, self.slices[index][1], store)

    async def _request(
        self, index: int, message: RequestMessage[T], into: Sequence[memoryview] | None = None
    ) -> T:
        holder, router = self.slices[index][0], self._router
        retry = RetryState(router.source, Deadline(self._timeout), router.record_progress)
        while True:
            try:
                reply = await self._pool.request(
                    holder.address,
                    message,
                    timeout=retry.remaining,
                    into=into,
                    on_progress=retry.on_progress,
                )
            except ParamserverError as error:
                may_pass = isinstance(error, RequestFailed) and self._is_replica(holder)
                if not (may_pass and await retry.backoff()):
                    raise RequestFailed(
                        f"cannot read the rows of {holder.name}: {error}"
                    ) from error
            else:
                router.record_progress(sum(map(len, into or ())) or 1)
                return reply


class RowSource(Protocol):
    """A reader of the saved rows of one row store, in ascending order of their keys.

    Its methods may block, and are thread-safe.
    """

    @property
    def width(self) -> int:
        """The number of float32 values in each record."""

    def offsets(self, slices: int) -> list[int]:
        """Return the boundaries that split the sorted records among a table's ``slices`` slices."""

    def read(self, start: int, stop: int) -> RowBlock:
        """Return the records at positions ``[start, stop)``."""


class RowUpload:
    """Sends rows to the slices of a table that has no weights yet.

    Args:
        sources: The records of each store; None if it has none.
        offsets: For each store, its source's `RowSource.offsets`.
    """

    def __init__(
        self, sources: Sequence[RowSource | None], offsets: Sequence[Sequence[int]]
    ) -> None:
        self._sources = sources
        self._offsets = offsets
        self._slots = asyncio.Semaphore(MAX_UPLOADS)

    def count(self, index: int) -> int:
        """Return the number of records in all stores of a slice."""
        return sum(offsets[index + 1] - offsets[index] for offsets in self._offsets)

    async def send(self, call: GroupCall, index: int) -> None:
        """Send the records that the primary of a slice still lacks."""
        loop, ref = asyncio.get_running_loop(), SliceRef(index, call.entry.chain_versions[index])
        for store, source in enumerate(self._sources):
            first, last = self._offsets[store][index : index + 2]
            offset = 0
            while source is not None and (start := first + offset) < last:
                stop = min(start + _chunk_rows(source.width), last)
                async with self._slots:
                    block = await loop.run_in_executor(None, source.read, start, stop)
                    message = LoadRows(call.router.table, ref, store, offset, stop - start)
                    reply = await call.request(message, block.buffers())
                    del block
                if reply.loaded is None:
                    return
                if reply.loaded <= offset:
                    raise NotReady(
                        f"{call.group.member.name} has lost the rows that it was sent: retry"
                    )
                if reply.loaded == offset + stop - start:
                    call.retry.deadline.restart()
                offset = reply.loaded
