"""The service with which a shard writes and loads the checkpoints of tables and of runs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial

from paramserver.base import LEAVE_TIMEOUT, PeerId
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.saved_map import keep_map_saved, write_saved_map
from paramserver.checkpoint.slices.loader import SliceLoader
from paramserver.checkpoint.slices.relay import FileRelay
from paramserver.checkpoint.slices.writer import SliceWriter
from paramserver.checkpoint.storage.directory import Directory
from paramserver.checkpoint.tables.checkpointer import TableCheckpointer
from paramserver.checkpoint.tables.holders import HolderRecord
from paramserver.client import Router, request_checkpoint
from paramserver.cluster import LocalMap, MapView
from paramserver.cluster.messages import Problem
from paramserver.config import ClusterConfig
from paramserver.errors import ParamserverError
from paramserver.rpc import ConnectionPool, Handler
from paramserver.shard import Applier, SliceStore

log = logging.getLogger(__name__)

PROBE_INTERVAL = 5.0
"""Seconds between a shard's checks that its storage is reachable and still mounted."""
MAX_SAVING = 64
"""The number of tables that a shutdown saves at a time.

The requests that wait for their checkpoints must leave room on a connection for those that take them.
"""


class CheckpointService:
    """Checkpoints and restores one shard's slices. The caller must keep `run` running.

    Args:
        me: This peer.
        storage: The cluster's storage, if it has one.
        store: The slices of which this peer is the primary.
        applier: Executes their updates.
        pool: Connections to other peers.
        view: The cluster map.
        leader: Returns the leader's address, or None if it is unknown.
        config: The checkpoint interval and the timeouts.
    """

    def __init__(
        self,
        me: PeerId,
        storage: Directory | None,
        store: SliceStore,
        applier: Applier,
        pool: ConnectionPool,
        view: MapView,
        leader: Callable[[], str | None],
        config: ClusterConfig,
    ) -> None:
        self._me = me
        self._outage: list[Problem] = []
        self._pool = pool
        self._view = view
        self._store = store
        self._timeout = timeout = config.timeout
        self._calls = calls = StorageCalls(storage, config.recovery_timeout)
        self._has_storage = storage is not None
        self._record = HolderRecord(me, view, calls, config.recovery_timeout)
        self._relay = FileRelay(timeout)
        self._writer = SliceWriter(store, applier, view, calls, self._relay, timeout=timeout)
        self._loader = SliceLoader(store, applier, view, calls, self._relay, timeout=timeout)
        self._checkpointer = TableCheckpointer(
            me,
            store,
            pool,
            view,
            calls,
            leader,
            interval=config.checkpoint_interval,
            timeout=timeout,
        )

    @property
    def handlers(self) -> dict[type, Handler]:
        """The request handlers by message type."""
        parts = self._writer, self._loader, self._relay, self._checkpointer
        return {kind: handler for part in parts for kind, handler in part.handlers.items()}

    def use_storage(self, storage: Directory) -> None:
        """Give a storage to a shard that was created without one; call this before `run`."""
        self._calls.storage = storage
        self._has_storage = True

    def problems(self) -> list[Problem]:
        """Return this shard's storage outage, if any, and its failing checkpoints and restores."""
        restores = [
            Problem(
                kind="restore_failed",
                message=f"table {name}: not restored, because {table.restore_error}",
                peers=[],
            )
            for name, table in self._store.tables.items()
            if table.restore_error is not None
        ]
        return [*self._outage, *restores, *self._checkpointer.problems()]

    async def run(self) -> None:
        """Run the background tasks that take, write and load checkpoints, until canceled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._writer.run())
                group.create_task(self._loader.run())
                if self._has_storage:
                    group.create_task(self._checkpointer.run())
                    group.create_task(self._record.run())
                    storage = self._calls.storage
                    write = partial(self._calls.run, write_saved_map, storage)
                    group.create_task(keep_map_saved(self._view, write, storage.identity))
                    group.create_task(self._probe())
        finally:
            self._calls.close()

    async def _probe(self) -> None:
        """Notice an outage of the storage before the next checkpoint needs it, until canceled."""
        name = self._me.name
        while True:
            await asyncio.sleep(PROBE_INTERVAL)
            try:
                # There is no such file, so the read also checks the storage's marker.
                await self._calls.run(self._calls.storage.read, ".probe", 1)
            except ParamserverError as error:
                # A store's error may include the request's duration. Keeping the first one spares the
                # log and the coordinator a new report for every probe.
                text = f"shard {name} cannot use cluster.storage, because {error}"
                problem = Problem(kind="storage_unavailable", message=text, peers=[name])
                self._outage = self._outage or [problem]
            else:
                self._outage = []

    def begin_shutdown(self) -> None:
        """Record that this peer is about to exit; call this before `save`.

        `save` pauses each table, so that its last checkpoint has every acknowledged push. A change of
        the cluster map can normally end such a pause. After this call, it lasts until this peer exits.
        """
        self._writer.shutting_down = True

    async def save(self, tables: Iterable[str]) -> None:
        """Pause durable tables and take their last checkpoints, after `begin_shutdown`."""
        slots = asyncio.Semaphore(MAX_SAVING)

        async def save(name: str) -> None:
            async with slots:
                await self._save(name)

        await asyncio.gather(*map(save, tables))

    async def release(self) -> None:
        """Record in the storage that this shard no longer holds tables; call this after `save`.

        A restarted cluster can then restore the tables without waiting for this shard.
        """
        await self._record.release()

    async def _save(self, name: str) -> None:
        entry = self._view.map.tables.get(name)
        if entry is None or entry.storage is None:
            return
        router = Router(
            self._pool, LocalMap(self._view), name, entry.attempt, timeout=self._timeout
        )
        try:
            await request_checkpoint(
                router,
                retry_for=max(LEAVE_TIMEOUT, self._timeout),  # long enough for a failover
                leaving=self._me,
                is_done=lambda: self._writer.is_saved(name),
            )
        except ParamserverError as error:
            log.warning("table %s loses the pushes since its last checkpoint: %s", name, error)
        else:
            log.info("table %s is saved in %s", name, self._calls.storage.location)
