"""Restores tables on a shard, by loading the slices that it is the primary of from the storage."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import dataclass

from paramserver.base import LONG_POLL_FRACTION, POLL_INTERVAL, gather_or_cancel
from paramserver.checkpoint.calls import THREADS, StorageCalls
from paramserver.checkpoint.messages import (
    DropStoredTable,
    ListStoredTables,
    LoadSlices,
    StoredSlice,
    StoredTables,
    TransferStatus,
)
from paramserver.checkpoint.saved_map import read_saved_map
from paramserver.checkpoint.slices.files import FolderFiles, SliceFiles, restore_slice
from paramserver.checkpoint.slices.relay import FileRelay, RelayedFiles
from paramserver.checkpoint.tables.catalog import list_tables, table_log, with_advice
from paramserver.checkpoint.tables.holders import list_holders
from paramserver.cluster import MapView, TableStorage, split_spec
from paramserver.errors import BadCheckpoint, BadMessage, NotReady, ParamserverError, WrongAttempt
from paramserver.rpc import Done, LongPoll, Request, Response, collect_handlers, handles
from paramserver.shard import DEMOTED, Applier, ShardTable, Slice, SliceStore
from paramserver.shard.messages import CountUnloaded, SlicesLeft

log = logging.getLogger(__name__)

MAX_ERRORS = 10
"""The number of unreadable tables that a reply describes."""


@dataclass(eq=False, repr=False)
class SliceLoader:
    """Loads a shard's slices from checkpoints, and accesses the storage on behalf of the leader.

    The caller must keep `run` running.

    Args:
        store: The slices of which this peer is the primary.
        applier: Wakes the requests that wait for weights.
        view: The cluster map.
        calls: Access to the storage.
        relay: Receives files from the drivers of runs.
        timeout: ``cluster.timeout`` in seconds.
    """

    store: SliceStore
    applier: Applier
    view: MapView
    calls: StorageCalls
    relay: FileRelay
    timeout: float

    def __post_init__(self) -> None:
        self.handlers = collect_handlers(self)
        self._wait = LONG_POLL_FRACTION * self.timeout
        self._loading: set[ShardTable] = set()
        self._reading: set[Slice] = set()  # of runs
        self._group: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Load each newly assigned slice that has no weights from its checkpoint, until canceled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                while True:
                    await self.view.changes.until(lambda: bool(self._waiting()), POLL_INTERVAL)
                    for table in self._waiting():
                        self._loading.add(table)
                        group.create_task(self._load_until_done(table))
            finally:
                self._group = None

    def _waiting(self) -> list[ShardTable]:
        return [t for t in self.store.tables.values() if t not in self._loading and _unloaded(t)]

    async def _load_until_done(self, table: ShardTable) -> None:
        while self.store.tables.get(table.name) is table and _unloaded(table):
            stored = self.view.map.tables[table.name].storage
            assert stored is not None
            try:
                await self._load(table, stored)
            except ParamserverError as error:
                is_current = self.store.tables.get(table.name) is table
                if is_current and str(error) != str(table.restore_error):
                    log.warning("cannot restore table %s: %s", table.name, error)
                table.restore_error = error.copy()
                await asyncio.sleep(POLL_INTERVAL)
        table.restore_error = None
        self._loading.remove(table)

    async def _load(self, table: ShardTable, stored: TableStorage) -> None:
        layout = self.view.map.tables[table.name].layout
        checkpoints = self.calls.log(stored)
        position = (await self.calls.run(checkpoints.open, stored.segment)).newest
        # Other shards may have loaded a manifest that has been deleted since.
        if position is None or str(position) < (stored.restoring or ""):
            raise BadCheckpoint(
                f"{checkpoints.location}/log/{stored.restoring}.json is missing or was rolled back: "
                "put back a copy, or restart the cluster to restore the table from an older checkpoint"
            )

        async def load(slices: Iterator[Slice]) -> None:
            files = FolderFiles(self.calls, checkpoints, manifest.folder)
            for slice_ in slices:
                await self._load_slice(table, slice_, files, manifest.slices[slice_.index])

        try:
            manifest = await self.calls.run(checkpoints.read, position)
            split = split_spec(manifest.table_spec())
            if (split.spec, split.ref) != (table.spec, layout) and manifest.spec != table.spec:
                raise BadCheckpoint(
                    f"{checkpoints.location} holds another table than {table.name!r}"
                )
            if layout is not None:
                self.store.layouts.add(split.layout)
            remaining = iter(_unloaded(table))  # shared, so that each slice is loaded by one task
            await gather_or_cancel(load(remaining) for _ in range(THREADS))
        except BadCheckpoint as error:
            raise with_advice(error, checkpoints) from None

    async def _load_slice(
        self, table: ShardTable, slice_: Slice, files: SliceFiles, stored: StoredSlice
    ) -> None:
        def is_wanted() -> bool:
            is_current = self.store.tables.get(table.name) is table
            return is_current and table.holds(slice_) and _needs_loading(slice_)

        if await restore_slice(self.calls, files, stored, table, slice_, is_wanted):
            if table.restoring:  # a run's driver must still learn of another slice's failure
                table.restore_error = None
            self.applier.published.notify()

    @handles(LoadSlices)
    async def _load_run(self, request: Request[LoadSlices]) -> Response:
        message = request.message
        published = self.applier.published
        table = self.store.table(message.table)
        run = self.view.map.run_of(message.table)
        if request.attempt != table.attempt or run is None:
            raise WrongAttempt(f"table {table.name!r} has been replaced", attempt=table.attempt)
        slices = self.store.find(table, message.slices)
        if len(message.stored) != len(slices):
            raise BadMessage(f"{len(message.stored)} entries for {len(slices)} slices")
        if self._group is None:
            raise NotReady("this shard is starting or exiting")
        transfer = table.name, message.checkpoint
        files: SliceFiles = RelayedFiles(self.relay, transfer)
        if (checkpoints := self.calls.run_log(message.path)) is not None:
            files = FolderFiles(self.calls, checkpoints, message.folder, message.chain)

        async def load(slice_: Slice, stored: StoredSlice) -> None:
            try:
                await self._load_slice(table, slice_, files, stored)
            except ParamserverError as error:
                table.restore_error = error.copy()
            finally:
                self._reading.remove(slice_)
                self.relay.changes.notify()

        # A slice may take longer to read than a request, so the reading outlives it.
        for slice_, stored in zip(slices, message.stored, strict=True):
            if _needs_loading(slice_) and slice_ not in self._reading and not table.restore_error:
                self._reading.add(slice_)
                self._group.create_task(load(slice_, stored))
        indices = (slice_.index for slice_ in slices)
        pending = await self.relay.poll(
            transfer, indices, message.known, lambda: self._reading.isdisjoint(slices)
        )
        table.raise_if_moved(slices)
        if any(map(_needs_loading, slices)):
            if (failure := table.restore_error) is not None:
                table.restore_error = None  # so that a repeated request reads again
                raise failure
            return Response(TransferStatus(None, pending))
        replication = table.replication
        assert replication is not None
        poll = LongPoll(
            request,
            replication.commit_condition(slices),
            published,
            self._wait,
            lambda: replication.transferred,
        )
        if not await poll.wait():
            raise NotReady(f"the backups of table {table.name!r} are not responding: retry")
        return Response(TransferStatus([], []))

    @handles(CountUnloaded)
    def _count(self, request: Request[CountUnloaded]) -> Response:
        table = self.store.table(request.message.table)
        if request.attempt != table.attempt:
            raise WrongAttempt(f"table {table.name!r} has been replaced", attempt=table.attempt)
        slices = self.store.find(table, request.message.slices)
        unloaded = sum(map(_needs_loading, slices)) if table.restoring else 0
        if unloaded and table.restore_error is not None:
            raise table.restore_error.copy()
        return Response(SlicesLeft(unloaded, table.restored_rows))

    @handles(ListStoredTables)
    async def _list(self, request: Request[ListStoredTables]) -> Response:
        # A table in a map that was just merged lives on, even if a diverged copy of it was dropped.
        entries = self.view.map.tables.values() if self.view.map.restored else ()
        in_use = {entry.storage.folder for entry in entries if entry.storage is not None}
        run = self.calls.run
        storage = self.calls.storage
        # The holders come first, because a shard saves its tables before it deletes its record.
        holders = await run(list_holders, storage)
        saved = await run(read_saved_map, storage)
        tables, errors = await run(list_tables, storage, in_use)
        document = saved.dump() if saved is not None else None
        return Response(StoredTables(tables, errors[:MAX_ERRORS], document, holders).to_reply())

    @handles(DropStoredTable)
    async def _drop(self, request: Request[DropStoredTable]) -> Response:
        await self.calls.run(table_log(self.calls.storage, request.message.folder).drop)
        return Response(Done())


def _needs_loading(slice_: Slice) -> bool:
    return slice_.current is None and slice_.chain_version != DEMOTED


def _unloaded(table: ShardTable) -> list[Slice]:
    return [*filter(_needs_loading, table.slices.values())] if table.restoring else []
