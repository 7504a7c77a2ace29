"""Pins a primary's slices for a checkpoint, and writes them to the storage."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from paramserver.base import LONG_POLL_FRACTION, POLL_INTERVAL, PeerId, gather_or_cancel
from paramserver.checkpoint.calls import THREADS, StorageCalls
from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.messages import (
    EndCheckpoint,
    LastCheckpoint,
    PinSlices,
    PinSlicesReply,
    ReserveBuffers,
    StoredSlice,
    TransferStatus,
    WriteSlices,
)
from paramserver.checkpoint.slices.files import FolderFiles, SliceFiles, write_slice
from paramserver.checkpoint.slices.relay import SESSION_TIMEOUTS, FileRelay, RelayedFiles
from paramserver.cluster import MapView
from paramserver.errors import BadMessage, NotReady, ParamserverError, WrongAttempt
from paramserver.rpc import Done, LongPoll, Request, Response, collect_handlers, handles
from paramserver.shard import (
    Applier,
    PinAtWork,
    PinWork,
    ShardTable,
    Slice,
    SliceStore,
    allocate_resident,
    can_pin_previous,
)
from paramserver.shard.messages import SlicesLeft

ROW_WRITERS = 2
"""The slices with rows that are written at a time; each reads its chunks on the event loop."""


@dataclass(slots=True)
class _Session:
    """A checkpoint or an export that is in progress.

    Attributes:
        checkpoint: The ID of the checkpoint or export, which the requester has chosen.
        work: Its pinned slices.
        log: The log of a durable table; None for a run.
        seen: The event loop time of its last request.
        writing: The task that writes the slices.
    """

    checkpoint: str
    work: PinWork
    log: CheckpointLog | None
    seen: float
    writing: asyncio.Task[list[StoredSlice] | ParamserverError] | None = None


class _Purpose(NamedTuple):
    """The key of a session. A table can have one checkpoint and one export in progress."""

    table: str
    export: bool = False


@dataclass(slots=True)
class _Pause:
    """The state of a table that accepts no pushes, because one of its replicas is shutting down.

    The pause ensures that the table's final checkpoint contains every acknowledged push.

    Attributes:
        attempt: The table's attempt.
        leaving: The replicas that are shutting down. The pause lasts while any is a replica.
        limit: See `ShardTable.update_limit`.
        saved: The table's final checkpoint. It is set when that checkpoint is durable, and cleared as
            soon as any primary may accept pushes again.
    """

    attempt: int
    leaving: set[PeerId] = field(default_factory=set)
    limit: int = 0
    saved: LastCheckpoint | None = None


@dataclass(eq=False, repr=False)
class SliceWriter:
    """Pins a shard's slices and writes them to checkpoints, at the request of other peers.

    The requests come from `paramserver.checkpoint.slices.primaries`. The caller must keep `run`
    running.

    Args:
        store: The slices of which this peer is the primary.
        applier: Orders the pinning of slices with their updates.
        view: The cluster map.
        calls: Access to the storage.
        relay: Passes files to the drivers of runs.
        timeout: ``cluster.timeout`` in seconds.

    Attributes:
        shutting_down: Set to True to keep paused tables paused, whatever the map says.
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
        self._sessions: dict[_Purpose, _Session] = {}
        self._tasks: dict[asyncio.Task[list[StoredSlice] | ParamserverError], None] = {}
        self._pinned_at: WeakKeyDictionary[ShardTable, int] = WeakKeyDictionary()  # sum of updates
        self._reserved_at: WeakKeyDictionary[ShardTable, float] = WeakKeyDictionary()
        self._pauses: dict[str, _Pause] = {}
        self.shutting_down = False
        self.view.changes.subscribe(self._apply_pauses)

    def is_saved(self, name: str) -> bool:
        """Return True if a table is paused, and the storage has all its acknowledged pushes."""
        return name in self._pauses and self._pauses[name].saved is not None

    async def run(self) -> None:
        """Clean up checkpoints whose initiator has stopped sending requests, until canceled."""
        now = asyncio.get_running_loop().time
        try:
            while True:
                await asyncio.sleep(POLL_INTERVAL)
                for key, session in [*self._sessions.items()]:
                    if now() - session.seen > SESSION_TIMEOUTS * self.timeout:
                        self._end(key)
                self._free_reserves(now() - SESSION_TIMEOUTS * self.timeout)
        finally:
            for key in [*self._sessions]:
                self._end(key)
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _free_reserves(self, before: float) -> None:
        """Free the buffers reserved before the time ``before`` for checkpoints that never began."""
        for table, reserved_at in [*self._reserved_at.items()]:
            if reserved_at < before and _Purpose(table.name) not in self._sessions:
                self._free_reserve(table)

    def _free_reserve(self, table: ShardTable) -> None:
        table.buffers.reserve.clear()
        self._reserved_at.pop(table, None)

    @handles(ReserveBuffers)
    async def _reserve(self, request: Request[ReserveBuffers]) -> Response:
        """Allocate the buffers that the first push after the pin will need.

        The allocation happens on a thread here, whereas the push would do it on the event loop.
        """
        table = self.store.table(request.message.table)
        now = asyncio.get_running_loop().time
        slices = [*table.slices.values()]
        deadline = now() + self._wait
        updates = sum(slice_.n for slice_ in slices)
        if self._pinned_at.get(table, updates) == updates:  # idle, so probably no push will come
            return Response(SlicesLeft(0))
        reserve = table.buffers.reserve
        wanted = Counter[int]()
        for done, slice_ in enumerate(slices):
            wanted[slice_.size] += 1 + len(slice_.state)
            while len(reserve.get(slice_.size, ())) < wanted[slice_.size]:
                if now() > deadline:
                    return Response(SlicesLeft(len(slices) - done))
                array = await self.calls.run(allocate_resident, slice_.size, table.buffers.shared)
                reserve.setdefault(slice_.size, []).append(array)
                self._reserved_at[table] = now()
        return Response(SlicesLeft(0))

    @handles(PinSlices)
    async def _pin(self, request: Request[PinSlices]) -> Response:
        message = request.message
        name = request.message.table
        table = self.store.table(name)
        stored = self.view.map.tables[name].storage
        run = self.view.map.run_of(name)
        if request.attempt != table.attempt or (stored is None and run is None):
            raise WrongAttempt(f"table {name!r} has been replaced", attempt=table.attempt)
        slices = self.store.find(table, message.slices)
        if any(slice_.current is None for slice_ in slices):
            raise NotReady(f"table {name!r} has no weights yet")
        if stored is None:
            return await self._pin_run(request, table, slices)
        if message.leaving is not None:
            self._pause(name, table.attempt, message.leaving, message.catch_up)
            await self._poll(lambda: all(slice_.n >= message.catch_up for slice_ in slices))
            self._pause(name, table.attempt, message.leaving, 0)
        open_step = message.open_step if can_pin_previous(table.spec) else None
        work = PinWork(table, slices, self.applier.published.notify, open_step)
        await self._begin(message, work, self.calls.log(stored))
        await self._confirm(request, work)
        return Response(PinSlicesReply(work.first))

    async def _pin_run(
        self, request: Request[PinSlices], table: ShardTable, slices: list[Slice]
    ) -> Response:
        """Handle `PinSlices` for a run: pin each slice once it has had ``target`` updates.

        The reply is sent when all slices are pinned, or when the long poll times out.
        """
        message = request.message
        published = self.applier.published
        session = self._sessions.get(_Purpose(table.name, message.export))
        work = session.work if session and session.checkpoint == message.checkpoint else None
        if not isinstance(work, PinAtWork) or work.slices != slices:
            work = PinAtWork(table, slices, published.notify, message.target or 0)
            await self._begin(message, work, None)
        await published.until(lambda: not work.behind, self._wait)
        table.raise_if_stopped()
        table.raise_if_moved(slices)
        versions = work.versions
        if self._session(table.name, message.checkpoint).work is not work or not work.first:
            raise NotReady(f"checkpoint {message.checkpoint} was started again: retry")
        if not work.behind:
            await self._confirm(request, work)
        return Response(PinSlicesReply(versions))

    async def _begin(self, message: PinSlices, work: PinWork, log: CheckpointLog | None) -> None:
        """Record a new checkpoint of a table as in progress, and pin the table's slices for it.

        Any earlier checkpoint of the table that is still in progress is ended first.
        """
        key = _Purpose(message.table, message.export)
        self._end(key)
        now = asyncio.get_running_loop().time()
        self._sessions[key] = _Session(message.checkpoint, work, log, now)
        await self.applier.submit(work)
        if not message.export:
            self._pinned_at[work.table] = sum(updates for updates, _ in work.first)

    async def _confirm(self, request: Request[PinSlices], work: PinWork) -> None:
        """Wait until the backups confirm that this shard is still the primary of the pinned slices.

        A primary that has been replaced would lack the pushes that its successor has acknowledged.
        """
        table = work.table
        poll = LongPoll(
            request,
            _confirmation(table, work),
            self.applier.published,
            self._wait,
            table.transferred,
        )
        if not await poll.wait():
            raise _unconfirmed(table)
        self._session(table.name, request.message.checkpoint)

    @handles(WriteSlices)
    async def _write(self, request: Request[WriteSlices]) -> Response:
        message = request.message
        session = self._session(message.table, message.checkpoint)
        if session.writing is None:
            inherited = message.increment.inherited if message.increment else None
            if inherited is not None and len(inherited) != session.work.table.spec.slices:
                raise BadMessage(f"the increment does not match the slices of {message.table!r}")
            session.work.choose(message.updates)
            session.writing = asyncio.create_task(self._write_slices(session, message))
            self._tasks[session.writing] = None
            session.writing.add_done_callback(self._tasks.pop)
            session.writing.add_done_callback(lambda _: self.relay.changes.notify())
        transfer = (message.table, message.checkpoint)
        slices = session.work.slices
        indices = (slice_.index for slice_ in slices)
        pending = await self.relay.poll(transfer, indices, message.known, session.writing.done)
        if self._session(message.table, message.checkpoint) is not session:
            raise NotReady(f"checkpoint {message.checkpoint} was started again: retry")
        result = session.writing.result() if session.writing.done() else None
        if isinstance(result, ParamserverError):
            raise result.copy()
        return Response(TransferStatus(result, pending))

    @handles(EndCheckpoint)
    def _release(self, request: Request[EndCheckpoint]) -> Response:
        message = request.message
        name = request.message.table
        if (key := self._find(name, message.checkpoint)) is not None:
            self._end(key)
        if name in self.store.tables and _Purpose(name) not in self._sessions:
            self._free_reserve(self.store.tables[name])
        if message.last is not None:
            self._pause(name, request.attempt, message.last.leaving, 0, saved=message.last)
        return Response(Done())

    def _find(self, name: str, checkpoint: str) -> _Purpose | None:
        """Return the key of the table's session that has this ID, if it is still in progress."""
        for export in (False, True):
            key = _Purpose(name, export)
            if key in self._sessions and self._sessions[key].checkpoint == checkpoint:
                return key
        return None

    def _session(self, name: str, checkpoint: str) -> _Session:
        """Return the state of a checkpoint in progress, and postpone its expiry.

        Raises `NotReady` if the checkpoint is no longer in progress.
        """
        if (key := self._find(name, checkpoint)) is None:
            raise NotReady(f"checkpoint {checkpoint} of table {name!r} was canceled: retry")
        session = self._sessions[key]
        session.seen = asyncio.get_running_loop().time()
        return session

    def _end(self, key: _Purpose) -> None:
        if (session := self._sessions.pop(key, None)) is not None:
            session.work.release()
            if session.writing is not None:
                session.writing.cancel()

    async def _write_slices(
        self, session: _Session, message: WriteSlices
    ) -> list[StoredSlice] | ParamserverError:
        """Write the chosen version of each pinned slice, and return their entries.

        An error is returned rather than raised, because no request may be waiting for this task.
        """
        work = session.work
        written = {}
        export = self._find(message.table, message.checkpoint) == _Purpose(message.table, True)
        files: SliceFiles = RelayedFiles(self.relay, (message.table, message.checkpoint))
        if (log := session.log or self.calls.run_log(message.path)) is not None:
            files = FolderFiles(self.calls, log, message.folder)

        async def write(slices: Iterator[Slice]) -> None:
            for slice_ in slices:
                snapshot = work.take(slice_)
                try:
                    if snapshot.rows is not None and session.log is None and not export:
                        snapshot.rows.track_changes(message.folder)
                    written[slice_.index] = await write_slice(
                        self.calls,
                        files,
                        slice_.index,
                        snapshot,
                        message.increment,
                        weights_only=export,
                    )
                finally:
                    snapshot.release()

        try:
            await self._settle(work, exact=message.exact)
            writers = ROW_WRITERS if work.table.spec.rows else THREADS
            remaining = iter(work.slices)  # shared, so that each slice is written by one task
            await gather_or_cancel(write(remaining) for _ in range(writers))
            return [written[slice_.index] for slice_ in work.slices]
        except ParamserverError as error:
            return error.copy()
        finally:
            work.release()

    async def _settle(self, work: PinWork, *, exact: bool) -> None:
        """Wait until the slices have reached the chosen version, and that version is committed.

        Without BSP, slices may never catch up: a push that they have refused, or whose client has died,
        leaves them behind for good. They wait only for a single push that may be on its way.
        """
        table = work.table
        if table.has_steps:
            await self._wait_for(lambda: work.is_settled, lambda: work.changes)
        elif work.lag == 1 and not table.rejected:
            await self.applier.published.until(lambda: work.is_settled, self._wait)
        work.stop()
        if work.behind and table.has_steps:
            raise NotReady(f"a step of table {table.name!r} has reached only some of its slices")
        if work.behind and exact and work.is_settled:
            raise NotReady(f"table {table.name!r} changed faster than its checkpoint began: retry")
        if not await self._wait_for(_confirmation(table, work), table.transferred):
            raise _unconfirmed(table)

    async def _wait_for(self, condition: Callable[[], bool], progress: Callable[[], int]) -> bool:
        """Wait for ``condition`` for as long as the count ``progress`` grows."""
        while True:
            before = progress()
            if await self.applier.published.until(condition, self._wait):
                return True
            if progress() == before:
                return False

    async def _poll(self, condition: Callable[[], bool], rounds: int = 50) -> None:
        """Wait briefly for a condition by polling it, because small pushes send no notification."""
        for _ in range(rounds):
            if await self.applier.published.until(condition, self._wait / rounds):
                return

    # Pauses

    def _pause(
        self,
        name: str,
        attempt: int,
        leaving: PeerId,
        limit: int,
        *,
        saved: LastCheckpoint | None = None,
    ) -> None:
        entry = self.view.map.tables.get(name)
        pause = self._pauses.get(name)
        if entry is None or entry.attempt != attempt:
            return
        if pause is None or pause.attempt != attempt:
            pause = self._pauses[name] = _Pause(attempt)
        pause.leaving.add(leaving)
        pause.limit = limit
        pause.saved = saved or pause.saved
        self._apply_pauses()

    def _apply_pauses(self) -> None:
        """Keep each paused table from accepting pushes until its leaving replicas have been replaced.

        This also covers the slices of which this shard has just become the primary.
        """
        cluster_map = self.view.map
        for name, pause in [*self._pauses.items()]:
            entry = cluster_map.tables.get(name)
            is_current = entry is not None and entry.attempt == pause.attempt
            chains = cluster_map.chains_of(name) if is_current else []
            replicas = {member.id for chain in chains for member in chain.all_members}
            primaries = {chain.members[0].id for chain in chains}
            # This shard may stay paused while other primaries resume, or never were paused.
            saved = pause.saved
            if saved and not (saved.leaving in replicas and primaries.issubset(saved.primaries)):
                pause.saved = None
            holds = is_current and (self.shutting_down or bool(pause.leaving & replicas))
            if (table := self.store.tables.get(name)) is not None:
                if holds:
                    table.update_limit = 0 if pause.saved else pause.limit
                else:
                    table.update_limit = None
            if not holds:
                del self._pauses[name]


def _confirmation(table: ShardTable, work: PinWork) -> Callable[[], bool]:
    assert table.replication is not None
    return table.replication.confirm_condition(work.slices)


def _unconfirmed(table: ShardTable) -> NotReady:
    return NotReady(f"the backups of table {table.name!r} are not responding: retry")
