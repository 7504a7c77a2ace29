"""Pins a primary's slices for a checkpoint, and writes them to the storage."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from paramserver.base import LONG_POLL_FRACTION, POLL_INTERVAL, PeerId, gather_or_cancel
from paramserver.checkpoint.messages import (
    Acknowledged,
    EndCheckpoint,
    LastCheckpoint,
    PinSlices,
    PinSlicesReply,
    ReserveBuffers,
    SliceFile,
    WriteSlices,
    WriteSlicesReply,
)
from paramserver.checkpoint.tables.calls import THREADS, StorageCalls
from paramserver.checkpoint.tables.log import SliceFiles
from paramserver.checkpoint.tables.runs import RunSlices
from paramserver.checkpoint.tables.transfer import write_snapshot
from paramserver.cluster import MapView
from paramserver.errors import NotReady, ParamserverError, WrongAttempt
from paramserver.rpc import Request, Response, collect_handlers, handles
from paramserver.shard import (
    Applier,
    PinAtWork,
    PinWork,
    ShardTable,
    Slice,
    SliceStore,
    allocate_resident,
)
from paramserver.shard.messages import SlicesLeft

ROW_WRITERS = 2
"""The slices with rows that are written at a time; each reads its chunks on the event loop."""
SESSION_TIMEOUTS = 3
"""Multiple of ``cluster.timeout`` after which a silent checkpointer's slices are unpinned."""


@dataclass(slots=True)
class _Session:
    """One checkpoint in progress; ``seen`` is the event loop time of its last request."""

    checkpoint: str
    work: PinWork
    log: SliceFiles
    seen: float
    writing: asyncio.Task[list[SliceFile] | ParamserverError] | None = None


@dataclass(slots=True)
class _Pause:
    """The state of a table that accepts no pushes, because one of its replicas is shutting down.

    The pause ensures that the table's final checkpoint contains every acknowledged push.

    Attributes:
        attempt: The table's attempt.
        leaving: The replicas that are shutting down. The pause lasts while any is a replica.
        limit: See `ShardTable.update_limit`.
        saved: The last checkpoint, from when it is durable until any primary may accept pushes again.
    """

    attempt: int
    leaving: set[PeerId] = field(default_factory=set)
    limit: int = 0
    saved: LastCheckpoint | None = None


@dataclass(eq=False, repr=False)
class SliceWriter:
    """Serves the requests of `paramserver.checkpoint.tables.primaries`. `run` must be running.

    Args:
        store: The slices of which this peer is the primary.
        applier: Orders the pinning of slices with their updates.
        view: The cluster map.
        calls: Access to the storage.
        timeout: ``cluster.timeout`` in seconds.

    Attributes:
        shutting_down: Set to True to keep paused tables paused, whatever the map says.
    """

    store: SliceStore
    applier: Applier
    view: MapView
    calls: StorageCalls
    timeout: float

    def __post_init__(self) -> None:
        self.handlers = collect_handlers(self)
        self._wait = LONG_POLL_FRACTION * self.timeout
        self._sessions: dict[str, _Session] = {}
        self._tasks: dict[asyncio.Task[list[SliceFile] | ParamserverError], None] = {}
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
                for name, session in [*self._sessions.items()]:
                    if now() - session.seen > SESSION_TIMEOUTS * self.timeout:
                        self._end(name)
                self._free_reserves(now() - SESSION_TIMEOUTS * self.timeout)
        finally:
            for name in [*self._sessions]:
                self._end(name)
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _free_reserves(self, before: float) -> None:
        """Free the buffers reserved before the time ``before`` for checkpoints that never began."""
        for table, reserved_at in [*self._reserved_at.items()]:
            if reserved_at < before and table.name not in self._sessions:
                self._free_reserve(table)

    def _free_reserve(self, table: ShardTable) -> None:
        table.buffers.reserve.clear()
        self._reserved_at.pop(table, None)

    @handles(ReserveBuffers)
    async def _reserve(self, request: Request[ReserveBuffers]) -> Response:
        """Allocate the buffers that the first push after the pin will need.

        The allocation happens on a thread here, whereas the push would do it on the event loop.
        """
        table, now = self.store.table(request.message.table), asyncio.get_running_loop().time
        slices, deadline = [*table.slices.values()], now() + self._wait
        updates = sum(slice_.n for slice_ in slices)
        if self._pinned_at.get(table, updates) == updates:  # idle, so probably no push will come
            return Response(SlicesLeft(0))
        reserve, wanted = table.buffers.reserve, Counter[int]()
        for done, slice_ in enumerate(slices):
            wanted[slice_.size] += 1 + len(slice_.state)
            while len(reserve.get(slice_.size, ())) < wanted[slice_.size]:
                if now() > deadline:
                    return Response(SlicesLeft(len(slices) - done))
                array = await self.calls.run(allocate_resident, slice_.size)
                reserve.setdefault(slice_.size, []).append(array)
                self._reserved_at[table] = now()
        return Response(SlicesLeft(0))

    @handles(PinSlices)
    async def _pin(self, request: Request[PinSlices]) -> Response:
        message, name = request.message, request.message.table
        table = self.store.table(name)
        stored, run = self.view.map.tables[name].storage, self.view.map.run_of(name)
        if request.attempt == table.attempt and run is not None:
            return await self._pin_run(request, table, RunSlices(self.calls.storage, run.name))
        if request.attempt != table.attempt or stored is None:
            raise WrongAttempt(f"table {name!r} has been replaced", attempt=table.attempt)
        slices = self.store.find(table, message.slices)
        if any(slice_.current is None for slice_ in slices):
            raise NotReady(f"table {name!r} has no weights yet")
        if message.leaving is not None:
            self._pause(name, table.attempt, message.leaving, message.catch_up)
            await self._poll(lambda: all(slice_.n >= message.catch_up for slice_ in slices))
            self._pause(name, table.attempt, message.leaving, 0)
        work = PinWork(table, slices, self.applier.published.notify)
        await self._begin(message.checkpoint, work, self.calls.log(stored))
        await self._confirm(request, work)
        return Response(PinSlicesReply(work.first))

    async def _pin_run(
        self, request: Request[PinSlices], table: ShardTable, log: SliceFiles
    ) -> Response:
        """Handle `PinSlices` for a run: pin each slice once it has had ``target`` updates.

        The reply is sent when all slices are pinned, or when the long poll times out.
        """
        message, published = request.message, self.applier.published
        slices = self.store.find(table, message.slices)
        session = self._sessions.get(table.name)
        work = session.work if session and session.checkpoint == message.checkpoint else None
        if not isinstance(work, PinAtWork) or work.slices != slices:
            work = PinAtWork(table, slices, published.notify, message.target or 0)
            await self._begin(message.checkpoint, work, log)
        await published.until(lambda: not work.behind, self._wait)
        table.raise_if_stopped()
        table.raise_if_moved(slices)
        updates = work.updates
        if self._session(table.name, message.checkpoint).work is not work or not work.first:
            raise NotReady(f"checkpoint {message.checkpoint} was started again: retry")
        if not work.behind:
            await self._confirm(request, work)
        return Response(PinSlicesReply(updates))

    async def _begin(self, checkpoint: str, work: PinWork, log: SliceFiles) -> None:
        """Record a new checkpoint of a table as in progress, and pin the table's slices for it.

        Any earlier checkpoint of the table that is still in progress is ended first.
        """
        self._end(name := work.table.name)
        self._sessions[name] = _Session(checkpoint, work, log, asyncio.get_running_loop().time())
        await self.applier.submit(work)
        self._pinned_at[work.table] = sum(work.first)

    async def _confirm(self, request: Request[PinSlices], work: PinWork) -> None:
        """Wait until the backups confirm that this shard is still the primary of the pinned slices.

        A primary that has been replaced would lack the pushes that its successor has acknowledged.
        """
        table = work.table
        if not await request.wait_until(
            _confirmation(table, work), self.applier.published, self._wait, lambda: _sent(table)
        ):
            raise _unconfirmed(table)
        self._session(table.name, request.message.checkpoint)

    @handles(WriteSlices)
    async def _write(self, request: Request[WriteSlices]) -> Response:
        message = request.message
        session = self._session(message.table, message.checkpoint)
        if session.writing is None:
            session.work.choose(message.updates)
            session.writing = asyncio.create_task(self._write_slices(session, message))
            self._tasks[session.writing] = None
            session.writing.add_done_callback(self._tasks.pop)
        await asyncio.wait([session.writing], timeout=self._wait)
        if self._session(message.table, message.checkpoint) is not session:
            raise NotReady(f"checkpoint {message.checkpoint} was started again: retry")
        result = session.writing.result() if session.writing.done() else None
        if isinstance(result, ParamserverError):
            raise result.copy()
        return Response(WriteSlicesReply(result))

    @handles(EndCheckpoint)
    def _release(self, request: Request[EndCheckpoint]) -> Response:
        message, name = request.message, request.message.table
        if name in self._sessions and self._sessions[name].checkpoint == message.checkpoint:
            self._end(name)
        if name in self.store.tables and name not in self._sessions:
            self._free_reserve(self.store.tables[name])
        if message.last is not None:
            self._pause(name, request.attempt, message.last.leaving, 0, saved=message.last)
        return Response(Acknowledged())

    def _session(self, name: str, checkpoint: str) -> _Session:
        """Return the state of a checkpoint in progress, and postpone its expiry.

        Raises `NotReady` if the checkpoint is no longer in progress.
        """
        session = self._sessions.get(name)
        if session is None or session.checkpoint != checkpoint:
            raise NotReady(f"checkpoint {checkpoint} of table {name!r} was canceled: retry")
        session.seen = asyncio.get_running_loop().time()
        return session

    def _end(self, name: str) -> None:
        if (session := self._sessions.pop(name, None)) is not None:
            session.work.release()
            if session.writing is not None:
                session.writing.cancel()

    async def _write_slices(
        self, session: _Session, message: WriteSlices
    ) -> list[SliceFile] | ParamserverError:
        """Write the chosen version of each pinned slice, and return the files.

        An error is returned rather than raised, because no request may be waiting for this task.
        """
        work, files, folder = session.work, {}, message.folder or message.checkpoint

        async def write(slices: Iterator[Slice]) -> None:
            for slice_ in slices:
                snapshot = work.take(slice_)
                try:
                    files[slice_.index] = await write_snapshot(
                        self.calls, session.log, folder, slice_.index, snapshot
                    )
                finally:
                    snapshot.release()

        try:
            await self._settle(work, exact=message.exact)
            writers = ROW_WRITERS if work.table.spec.rows else THREADS
            await gather_or_cancel(map(write, [iter(work.slices)] * writers))
            return [files[slice_.index] for slice_ in work.slices]
        except ParamserverError as error:
            return error.copy()
        finally:
            work.release()

    async def _settle(self, work: PinWork, *, exact: bool) -> None:
        """Wait until the slices have reached the chosen version, and that version is committed.

        Without BSP, slices may never catch up: a client that died in a push leaves them behind.
        """
        table = work.table
        await self._wait_for(lambda: work.is_settled, lambda: work.changes)
        work.stop()
        if work.behind and table.has_steps:
            raise NotReady(f"a step of table {table.name!r} has reached only some of its slices")
        if work.behind and exact and work.is_settled:
            raise NotReady(f"table {table.name!r} changed faster than its checkpoint began: retry")
        if not await self._wait_for(_confirmation(table, work), lambda: _sent(table)):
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
        entry, pause = self.view.map.tables.get(name), self._pauses.get(name)
        if entry is None or entry.attempt != attempt:
            return
        if pause is None or pause.attempt != attempt:
            pause = self._pauses[name] = _Pause(attempt)
        pause.leaving.add(leaving)
        pause.limit, pause.saved = limit, saved or pause.saved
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
            if (saved := pause.saved) and not (
                saved.leaving in replicas and primaries.issubset(saved.primaries)
            ):
                pause.saved = None
            holds = is_current and (self.shutting_down or bool(pause.leaving & replicas))
            if (table := self.store.tables.get(name)) is not None:
                table.update_limit = (0 if pause.saved else pause.limit) if holds else None
            if not holds:
                del self._pauses[name]


def _confirmation(table: ShardTable, work: PinWork) -> Callable[[], bool]:
    assert table.replication is not None
    return table.replication.confirm_condition(work.slices)


def _sent(table: ShardTable) -> int:
    return table.replication.transferred if table.replication is not None else 0


def _unconfirmed(table: ShardTable) -> NotReady:
    return NotReady(f"the backups of table {table.name!r} are not responding: retry")
