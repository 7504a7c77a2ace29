"""Restores tables on a shard, by loading the slices that it is the primary of from the storage."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import dataclass

from paramserver.base import LONG_POLL_FRACTION, POLL_INTERVAL, gather_or_cancel
from paramserver.checkpoint.messages import (
    Acknowledged,
    CheckSlices,
    DeleteCheckpoints,
    DropStoredTable,
    ListStoredTables,
    ListStoredTablesReply,
    LoadSlices,
    ReadStoredWeights,
    SliceFile,
)
from paramserver.checkpoint.tables.calls import THREADS, StorageCalls
from paramserver.checkpoint.tables.log import SliceFiles, TableLog, list_tables
from paramserver.checkpoint.tables.runs import RunSlices
from paramserver.checkpoint.tables.transfer import restore_slice
from paramserver.cluster import MapView, TableStorage
from paramserver.errors import BadCheckpoint, BadMessage, NotReady, ParamserverError, WrongAttempt
from paramserver.rpc import Request, Response, collect_handlers, handles
from paramserver.shard import DEMOTED, Applier, ShardTable, Slice, SliceStore, weights_of
from paramserver.shard.messages import CountUnloaded, SlicesLeft

log = logging.getLogger(__name__)

MAX_ERRORS = 10
"""The number of unreadable tables that a reply describes."""


@dataclass(eq=False, repr=False)
class SliceLoader:
    """Loads tables and runs, and gives the leader and drivers access to the storage.

    `run` must be running.

    Args:
        store: The slices of which this peer is the primary.
        applier: Wakes the requests that wait for weights.
        view: The cluster map.
        calls: Access to the storage.
        timeout: ``cluster.timeout`` in seconds.
    """

    store: SliceStore
    applier: Applier
    view: MapView
    calls: StorageCalls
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
        table_log = self.calls.log(stored)
        _, position, manifest = await self.calls.run(table_log.open, stored.segment)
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
                file = manifest.slices[slice_.index]
                await self._load_slice(table, slice_, table_log, manifest.checkpoint, file)

        await gather_or_cancel(map(load, [iter(_unloaded(table))] * THREADS))

    async def _load_slice(
        self, table: ShardTable, slice_: Slice, files: SliceFiles, checkpoint: str, file: SliceFile
    ) -> None:
        def is_wanted() -> bool:
            is_current = self.store.tables.get(table.name) is table
            return is_current and table.holds(slice_) and _needs_loading(slice_)

        if await restore_slice(self.calls, files, checkpoint, file, table, slice_, is_wanted):
            table.restore_error = None
            self.applier.published.notify()

    @handles(LoadSlices)
    async def _load_run(self, request: Request[LoadSlices]) -> Response:
        message, published = request.message, self.applier.published
        table, run = self.store.table(message.table), self.view.map.run_of(message.table)
        if request.attempt != table.attempt or run is None:
            raise WrongAttempt(f"table {table.name!r} has been replaced", attempt=table.attempt)
        slices = self.store.find(table, message.slices)
        if len(message.files) != len(slices):
            raise BadMessage(f"{len(message.files)} files for {len(slices)} slices")
        if self._group is None:
            raise NotReady("this shard is starting or exiting")
        files = RunSlices(self.calls.storage, run.name)

        async def load(slice_: Slice, file: SliceFile) -> None:
            try:
                await self._load_slice(table, slice_, files, message.checkpoint, file)
            except ParamserverError as error:
                table.restore_error = error.copy()
            finally:
                self._reading.remove(slice_)
                published.notify()

        # A slice may take longer to read than a request, so the reading outlives it.
        for slice_, file in zip(slices, message.files, strict=True):
            if _needs_loading(slice_) and slice_ not in self._reading and not table.restore_error:
                self._reading.add(slice_)
                self._group.create_task(load(slice_, file))
        await published.until(lambda: self._reading.isdisjoint(slices), self._wait)
        table.raise_if_moved(slices)
        if left := sum(map(_needs_loading, slices)):
            if (failure := table.restore_error) is not None:
                table.restore_error = None  # so that a repeated request reads again
                raise failure
            return Response(SlicesLeft(left))
        replication = table.replication
        assert replication is not None
        if not await request.wait_until(
            replication.commit_condition(slices),
            published,
            self._wait,
            lambda: replication.transferred,
        ):
            raise NotReady(f"the backups of table {table.name!r} are not responding: retry")
        return Response(SlicesLeft(0))

    @handles(CheckSlices)
    async def _check(self, request: Request[CheckSlices]) -> Response:
        message = request.message
        files = RunSlices(self.calls.storage, message.run)
        if not await self.calls.run(files.is_complete, message.checkpoint, message.files):
            raise files.not_shared()
        return Response(Acknowledged())

    @handles(ReadStoredWeights)
    async def _read_weights(self, request: Request[ReadStoredWeights]) -> Response:
        message = request.message
        read = RunSlices(self.calls.storage, message.run).read_slice
        snapshot = await self.calls.run(read, message.checkpoint, message.index, message.file)
        return Response(Acknowledged(), [weights_of(snapshot).tobytes()])

    @handles(DeleteCheckpoints)
    async def _delete(self, request: Request[DeleteCheckpoints]) -> Response:
        message = request.message
        files = RunSlices(self.calls.storage, message.run)
        await self.calls.run(files.abandon, message.abandoned)
        await self.calls.run(files.collect, message.tenure, message.step, set(message.keep))
        return Response(Acknowledged())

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
        in_use = {e.storage.folder for e in self.view.map.tables.values() if e.storage is not None}
        tables, errors = await self.calls.run(list_tables, self.calls.storage, in_use)
        return Response(ListStoredTablesReply(tables, errors[:MAX_ERRORS]))

    @handles(DropStoredTable)
    async def _drop(self, request: Request[DropStoredTable]) -> Response:
        await self.calls.run(TableLog(self.calls.storage, request.message.folder).drop)
        return Response(Acknowledged())


def _needs_loading(slice_: Slice) -> bool:
    return slice_.current is None and slice_.chain_version != DEMOTED


def _unloaded(table: ShardTable) -> list[Slice]:
    return [*filter(_needs_loading, table.slices.values())] if table.restoring else []
