"""A shard's part in a restore: it reads the slices of which it is the primary from the storage."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator

from paramserver.base.timing import POLL_INTERVAL
from paramserver.base.waiting import gather_or_cancel
from paramserver.cluster.map import TableStorage
from paramserver.cluster.map_view import MapView
from paramserver.durability.calls import THREADS, StorageCalls
from paramserver.durability.log import list_tables
from paramserver.errors import BadCheckpoint, ParamserverError, WrongAttempt
from paramserver.shard.applier import Applier
from paramserver.shard.images import load_image
from paramserver.shard.slice import DEMOTED, Slice
from paramserver.shard.store import SliceStore
from paramserver.shard.table import ShardTable
from paramserver.transport.requests import Handler, Request, Response, collect_handlers, handles
from paramserver.wire.messages.durability import (
    Acknowledged,
    CountUnloaded,
    DropStoredTable,
    ListStoredTables,
    ListStoredTablesReply,
    SlicesLeft,
)

log = logging.getLogger(__name__)

MAX_ERRORS = 10
"""The number of unreadable tables that a reply describes."""


class SliceLoader:
    """Loads restored tables, and gives the leader access to the storage. `run` must be running.

    Args:
        store: The slices of which this peer is the primary.
        applier: Wakes the requests that wait for weights.
        view: The cluster map.
        calls: Access to the storage.
    """

    def __init__(
        self, store: SliceStore, applier: Applier, view: MapView, calls: StorageCalls
    ) -> None:
        self._store = store
        self._applier = applier
        self._view = view
        self._calls = calls
        self._loading: set[ShardTable] = set()

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        return collect_handlers(self)

    async def run(self) -> None:
        """Load every slice that becomes this shard's without weights, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await self._view.changes.until(lambda: bool(self._waiting()), POLL_INTERVAL)
                for table in self._waiting():
                    self._loading.add(table)
                    group.create_task(self._load_until_done(table))

    def _waiting(self) -> list[ShardTable]:
        return [t for t in self._store.tables.values() if t not in self._loading and _unloaded(t)]

    async def _load_until_done(self, table: ShardTable) -> None:
        while self._store.tables.get(table.name) is table and _unloaded(table):
            stored = self._view.map.tables[table.name].storage
            assert stored is not None
            try:
                await self._load(table, stored)
            except ParamserverError as error:
                is_current = self._store.tables.get(table.name) is table
                if is_current and str(error) != str(table.restore_error):
                    log.warning("cannot restore table %s: %s", table.name, error)
                table.restore_error = error.copy()
                await asyncio.sleep(POLL_INTERVAL)
        table.restore_error = None
        self._loading.remove(table)

    async def _load(self, table: ShardTable, stored: TableStorage) -> None:
        table_log = self._calls.log(stored.folder)
        _, position, manifest = await self._calls.run(table_log.open, stored.epoch)
        # Other shards may have loaded a manifest that has been deleted since.
        if position is None or manifest is None or str(position) < (stored.restoring or ""):
            raise BadCheckpoint(
                f"{table_log.location}/log/{stored.restoring}.json is missing: check that all shards "
                "have the same cluster.storage, and restart the cluster"
            )
        if manifest.spec != table.spec:
            raise BadCheckpoint(f"{table_log.location} holds another table than {table.name!r}")

        async def load(slices: Iterator[Slice]) -> None:
            for slice_ in slices:
                image = await self._calls.run(
                    table_log.read_slice, position, manifest, slice_.index
                )
                if table.holds(slice_) and _needs_loading(slice_):
                    load_image(table, slice_, image)
                    table.restore_error = None
                    self._applier.published.notify()

        await gather_or_cancel(map(load, [iter(_unloaded(table))] * THREADS))

    @handles(CountUnloaded)
    def _count(self, request: Request[CountUnloaded]) -> Response:
        table = self._store.table(request.message.table)
        if request.attempt != table.attempt:
            raise WrongAttempt(f"table {table.name!r} has been replaced", attempt=table.attempt)
        slices = self._store.find(table, request.message.slices)
        unloaded = sum(map(_needs_loading, slices)) if table.restoring else 0
        if unloaded and table.restore_error is not None:
            raise table.restore_error.copy()
        return Response(SlicesLeft(unloaded))

    @handles(ListStoredTables)
    async def _list(self, request: Request[ListStoredTables]) -> Response:
        in_use = {e.storage.folder for e in self._view.map.tables.values() if e.storage is not None}
        tables, errors = await self._calls.run(list_tables, self._calls.storage, in_use)
        return Response(ListStoredTablesReply(tables, errors[:MAX_ERRORS]))

    @handles(DropStoredTable)
    async def _drop(self, request: Request[DropStoredTable]) -> Response:
        await self._calls.run(self._calls.log(request.message.folder).drop)
        return Response(Acknowledged())


def _needs_loading(slice_: Slice) -> bool:
    return slice_.current is None and slice_.chain_version != DEMOTED


def _unloaded(table: ShardTable) -> list[Slice]:
    return [*filter(_needs_loading, table.slices.values())] if table.restoring else []
