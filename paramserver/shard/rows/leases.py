"""Keeps the rows that `Capture` has pinned, and serves them to the driver that holds their lease."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np

from paramserver.config.spec.rows import KEY_BYTES, MAX_PUSH_BYTES, Keys, RowBlock
from paramserver.errors import BadMessage, NotReady
from paramserver.rpc.requests import Handler, Request, Response, collect_handlers, handles
from paramserver.shard.rows.messages import (
    CountRows,
    CountRowsReply,
    LeaseReply,
    PinnedStore,
    ReadRows,
    RenewLease,
)
from paramserver.shard.rows.partition import RowPin
from paramserver.shard.rows.scan import chunk_rows, sorted_keys

LEASE_TIMEOUTS = 3
"""Multiple of ``cluster.timeout`` after which a silent driver's rows are unpinned."""
MAX_LEASES = 64
COUNTED_CHUNKS = 8
"""The chunks that one `CountRows` examines."""
MIN_EXAMINED = 1024
"""The fewest keys that `ReadRows` examines at a time; some may have no row."""


@dataclass(slots=True)
class _Lease:
    """The pins of one table by slice, and the sorted keys of the store that is being read."""

    table: tuple[str, int]
    pins: dict[int, RowPin] = field(default_factory=dict)
    expiry: asyncio.TimerHandle | None = None
    sorting: tuple[PinnedStore, asyncio.Future[Keys]] | None = None


class RowLeases:
    """The leases on one shard. A lease outlives a handoff of its slices.

    Args:
        duration: Seconds after which a lease ends unless it is renewed.
    """

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self._leases: dict[str, _Lease] = {}

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        return collect_handlers(self)

    def hold(self, name: str, table: tuple[str, int], pins: Mapping[int, RowPin]) -> None:
        """Take over the pins of a table, given by name and attempt, replacing those of their slices.

        Raises:
            NotReady: There are too many leases; the pins are still the caller's.
        """
        if name not in self._leases and len(self._leases) >= MAX_LEASES:
            raise NotReady(f"this shard is serving {MAX_LEASES} checkpoints already: retry")
        lease = self._leases.setdefault(name, _Lease(table))
        for index, pin in pins.items():
            if index in lease.pins:
                lease.pins[index].release()
            lease.pins[index] = pin
        self._renew(name)

    def retain(self, tables: Collection[tuple[str, int]]) -> None:
        """End the leases of all tables but these, given by name and attempt."""
        for name, lease in [*self._leases.items()]:
            if lease.table not in tables:
                self._end(name)

    def _renew(self, name: str) -> None:
        lease = self._leases[name]
        if lease.expiry is not None:
            lease.expiry.cancel()
        lease.expiry = asyncio.get_running_loop().call_later(self._duration, self._end, name)

    def _end(self, name: str) -> None:
        lease = self._leases.pop(name)
        if lease.expiry is not None:
            lease.expiry.cancel()
        for pin in lease.pins.values():
            pin.release()

    @handles(RenewLease)
    def _renew_or_release(self, request: Request[RenewLease]) -> Response:
        if request.message.lease in self._leases:
            (self._end if request.message.release else self._renew)(request.message.lease)
        return Response(LeaseReply())

    def _pin(self, pinned: PinnedStore) -> RowPin:
        """Return a pin. Call it again after each wait, in which the lease may have ended."""
        lease = self._leases.get(pinned.lease)
        pin = lease.pins.get(pinned.slice) if lease is not None else None
        if pin is None or pin.n != pinned.updates:
            raise NotReady(f"the snapshot of slice {pinned.slice} has expired")
        if pinned.store >= len(pin.sizes):
            raise BadMessage(f"the table has no store of rows with index {pinned.store}")
        return pin

    async def _keys_from(self, pinned: PinnedStore, start: int) -> Keys:
        """Return the ascending keys from ``start`` on that may have a row."""
        pin, lease = self._pin(pinned), self._leases[pinned.lease]
        if lease.sorting is None or lease.sorting[0] != pinned:
            lease.sorting = pinned, sorted_keys(pin, pinned.store)
        keys = await asyncio.shield(lease.sorting[1])  # a retry shares it
        return keys[keys.searchsorted(np.uint64(start)) :]

    @handles(CountRows)
    async def _count(self, request: Request[CountRows]) -> Response:
        pinned, start = request.message.pinned, request.message.start
        pin, store = self._pin(pinned), pinned.store
        tables = pin.partition.tables
        if not start and (store >= len(tables) or tables[store].expire_after is None):
            return Response(CountRowsReply(pin.sizes[store], None))
        keys, rows = await self._keys_from(pinned, start), 0
        size = chunk_rows(pin.partition.widths[store])
        stop = COUNTED_CHUNKS * size
        for at in range(0, min(stop, len(keys)), size):
            rows += len(self._pin(pinned).read(store, keys[at : at + size]).keys)
            await asyncio.sleep(0)
        return Response(CountRowsReply(rows, int(keys[stop]) if stop < len(keys) else None))

    @handles(ReadRows)
    async def _read(self, request: Request[ReadRows]) -> Response:
        message, pinned = request.message, request.message.pinned
        width, left = self._pin(pinned).partition.widths[pinned.store], message.rows
        if message.columns > width or left * (KEY_BYTES + 4 * message.columns) > MAX_PUSH_BYTES:
            raise BadMessage(f"cannot send {left} rows of {message.columns} columns of {width}")
        keys, blocks = await self._keys_from(pinned, message.start), list[RowBlock]()
        while left:
            if not len(keys):
                raise BadMessage(f"slice {pinned.slice} has fewer rows than were requested")
            size = min(max(left, MIN_EXAMINED), chunk_rows(width))
            blocks.append(self._pin(pinned).read(pinned.store, keys[:size]).part(0, left))
            keys, left = keys[size:], left - len(blocks[-1].keys)
            await asyncio.sleep(0)
        block = RowBlock(
            np.concatenate([block.keys for block in blocks]),
            np.concatenate([block.values[:, : message.columns] for block in blocks]),
        )
        return Response(LeaseReply(), block.buffers())
