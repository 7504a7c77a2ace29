"""Takes the checkpoints of durable tables. The primary of a table's first slice is in charge of it.

A checkpoint needs neither the leader nor the coordinator, so it also works while the cluster shuts
down.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import xxhash

from paramserver.base import LONG_POLL_FRACTION, POLL_INTERVAL, Notifier, PeerId
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.log import MIN_KEPT, CheckpointLog
from paramserver.checkpoint.manifest import Manifest
from paramserver.checkpoint.messages import PinSlices, ReportCheckpoints, StoredSlice, WriteSlices
from paramserver.checkpoint.slices.primaries import Primaries
from paramserver.cluster import ClusterMap, MapView, changed_tables
from paramserver.cluster.messages import CleanShutdown, Problem
from paramserver.errors import Moved, NotReady, ParamserverError, StorageFailed
from paramserver.rpc import ConnectionPool, Request, Response, collect_handlers, handles
from paramserver.shard import SliceStore, can_pin_previous
from paramserver.shard.messages import COMMIT_SLICE, CheckpointStatus, CheckpointTable

log = logging.getLogger(__name__)

MAX_PERIODIC = 4
"""The number of tables of which a shard takes periodic checkpoints at a time."""
MAX_EXACT_FAILURES = 5
"""After this many failures in a row, an ASP table's slices may be stored at different versions."""
QUIET_FAILURES = 3
"""This many failures in a row cause no warning, because failovers and restores cause a few."""
MAX_ABANDONED = 16
MAX_SHUTDOWNS = 8
"""The number of clean restarts of the cluster that an idle handle of a versioned table survives."""


@dataclass(slots=True)
class _Schedule:
    """The checkpoints of one attempt of a table. Checkpoints are numbered as they start.

    Attributes:
        attempt: The table's attempt.
        due: The event loop time of the next periodic checkpoint.
        requested: The highest number that a client waits for.
        started: The number of the last checkpoint that started.
        ended: The number of the last checkpoint that ended, whether or not it succeeded.
        succeeded: The number of the last checkpoint that succeeded.
        saved: The number of the last checkpoint that succeeded with the table paused for a shutdown.
        leaving: The peer for whose shutdown the next checkpoint was requested, if any.
        error: Why the last checkpoint failed.
        failures: The number of failures in a row.
        abandoned: Failed checkpoints that may have left files behind.
    """

    attempt: int
    due: float
    requested: int = 0
    started: int = 0
    ended: int = 0
    succeeded: int = 0
    saved: int = 0
    leaving: PeerId | None = None
    error: ParamserverError | None = None
    failures: int = 0
    abandoned: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_ABANDONED))

    @property
    def is_failing(self) -> bool:
        """True if the table's checkpoint failures should be reported as a problem.

        A storage error counts at once. Other errors count only after more than `QUIET_FAILURES`
        failures, because a failover or a restore also causes them for a while.
        """
        if isinstance(self.error, StorageFailed):
            return self.failures > 0
        return self.failures > QUIET_FAILURES


@dataclass(eq=False, repr=False)
class TableCheckpointer:
    """Takes checkpoints of durable tables periodically and on request, while `run` is running.

    Args:
        me: This peer.
        store: The slices of which this peer is the primary.
        pool: Connections to other peers.
        view: The cluster map.
        calls: Access to the storage.
        leader: Returns the leader's address, or None if it is unknown.
        interval: Seconds between the starts of a table's periodic checkpoints.
        timeout: Request timeout in seconds.
    """

    me: PeerId
    store: SliceStore
    pool: ConnectionPool
    view: MapView
    calls: StorageCalls
    leader: Callable[[], str | None]
    interval: float
    timeout: float

    def __post_init__(self) -> None:
        self.handlers = collect_handlers(self)
        # The id is unique among all processes.
        self._id = xxhash.xxh3_64_intdigest(repr(self.me).encode()) >> 1
        self._schedules: dict[str, _Schedule] = {}
        self._map = ClusterMap()  # to which the schedules belong
        self._numbers = itertools.count(1)
        self._unreported: dict[str, tuple[int, float]] = {}
        self._changes = Notifier()
        self._dirty = False
        self.view.changes.subscribe(self._apply_map)

    def problems(self) -> list[Problem]:
        """Return a problem for each table whose checkpoints are failing."""
        return [
            Problem(
                kind="checkpoint_failed",
                message=f"table {name}: its last checkpoint failed, because {schedule.error}",
                peers=[],
            )
            for name, schedule in self._schedules.items()
            if schedule.is_failing
        ]

    def _apply_map(self) -> None:
        cluster_map = self.view.map
        had_tables = bool(self._schedules)
        for name in changed_tables(self._map, cluster_map):
            entry = cluster_map.tables.get(name)
            known = self._schedules.get(name)
            if not (
                entry
                and entry.storage
                and cluster_map.members[entry.blocks[0].chain[0]].id == self.me
            ):
                self._schedules.pop(name, None)
            elif known is None or known.attempt != entry.attempt:
                self._schedules[name] = _Schedule(entry.attempt, 0.0)
        self._map = cluster_map
        if self._schedules or had_tables:
            self._wake()

    def _wake(self) -> None:
        self._dirty = True
        self._changes.notify()

    @handles(CheckpointTable)
    async def _request(self, request: Request[CheckpointTable]) -> Response:
        message = request.message
        schedule = self._schedules.get(message.table)
        if schedule is None or schedule.attempt != request.attempt:
            raise Moved(f"{self.me.name} does not checkpoint table {message.table!r}")
        issuer, number = message.ticket or (None, 0)
        # A number that was never issued would keep starting checkpoints until they had reached it.
        if issuer != self._id or number > schedule.requested:
            number = next(self._numbers)
            schedule.leaving = message.leaving or schedule.leaving
        schedule.requested = max(schedule.requested, number)
        self._wake()
        wait = min(message.wait, LONG_POLL_FRACTION * self.timeout)
        await self._changes.until(lambda: schedule.ended > number, wait)
        if schedule.succeeded < number < schedule.ended and schedule.error is not None:
            raise schedule.error.copy()
        if message.leaving is not None and schedule.saved < number < schedule.ended:
            raise NotReady(f"table {message.table!r} was not paused for its checkpoint: retry")
        return Response(CheckpointStatus(schedule.succeeded > number, (self._id, number)))

    async def run(self) -> None:
        """Start the checkpoints that are due, and report them to the leader, until cancelled."""
        now = asyncio.get_running_loop().time
        async with asyncio.TaskGroup() as group:
            group.create_task(self._report())
            while True:
                self._dirty = False
                idle = [
                    item for item in self._schedules.items() if item[1].started == item[1].ended
                ]
                running = len(self._schedules) - len(idle)
                moment = now()
                wanted = [(n, s) for n, s in idle if s.due <= moment or s.requested > s.started]
                for name, schedule in sorted(wanted, key=lambda item: item[1].due):
                    is_due = schedule.due <= moment and running < MAX_PERIODIC
                    if schedule.requested > schedule.started or (is_due and self._is_set(name)):
                        running += 1
                        schedule.started = next(self._numbers)
                        leaving = schedule.leaving
                        schedule.leaving = None
                        group.create_task(self._take(name, schedule, leaving))
                await self._changes.until(lambda: self._dirty, min(POLL_INTERVAL, self.interval))

    def _is_set(self, name: str) -> bool:
        """Return True if this shard's slices of a table have weights."""
        return all(s.current is not None for s in self.store.tables[name].slices.values())

    async def _take(self, name: str, schedule: _Schedule, leaving: PeerId | None) -> None:
        now = asyncio.get_running_loop().time
        started = now()
        taken = time.time()
        try:
            if self._schedules.get(name) is not schedule:
                raise Moved(f"{self.me.name} no longer checkpoints table {name!r}")
            primaries = Primaries(self.pool, self.view.map, name, self.timeout)
            checkpoint = _Checkpoint(primaries, self.calls, self.store, leaving)
            await checkpoint.take(schedule, f"{self._id:x}-{schedule.started}", taken)
        except ParamserverError as error:
            schedule.error = error.copy()
            schedule.failures = schedule.failures + 1
            delay = POLL_INTERVAL * 2 ** min(schedule.failures - 1, 20)
            schedule.due = now() + min(delay, self.interval)
            level = logging.WARNING if schedule.is_failing else logging.DEBUG
            log.log(level, "cannot checkpoint table %s: %s", name, error)
        else:
            schedule.succeeded = schedule.started
            schedule.failures = 0
            if leaving is not None:
                schedule.saved = schedule.started
            schedule.due = started + self.interval
            self._unreported[name] = schedule.attempt, taken
        schedule.ended = schedule.started
        self._wake()

    async def _report(self) -> None:
        """Send the times of new checkpoints to the leader, at most once per second, until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            if not self._unreported:
                continue
            leader = self.leader()
            if leader is None:
                continue
            tables = self._unreported
            self._unreported = {}
            message = ReportCheckpoints([(name, *rest) for name, rest in tables.items()])
            try:
                await self.pool.request(leader, message, timeout=self.timeout)
            except ParamserverError as error:
                log.debug("cannot report checkpoints to the leader: %s", error)
                self._unreported = tables | self._unreported


class _Checkpoint:
    """One attempt to checkpoint a table, using the primaries that one cluster map names."""

    def __init__(
        self, primaries: Primaries, calls: StorageCalls, store: SliceStore, leaving: PeerId | None
    ) -> None:
        self._primaries = primaries
        self._calls = calls
        self._store = store
        self._leaving = leaving
        self._name = primaries.table
        self._entry = primaries.entry
        self._id = ""

    async def take(self, schedule: _Schedule, writer: str, started: float) -> None:
        """Take a checkpoint that contains every push that was acknowledged before this call.

        Args:
            schedule: The table's earlier checkpoints.
            writer: A unique ID for this checkpoint, which differs on each retry.
            started: The current Unix time.
        """
        entry = self._entry
        primaries = self._primaries
        run = self._calls.run
        assert entry.storage is not None
        stored = self._calls.log(entry.storage)
        owner = str(entry.attempt)
        position, previous = await run(stored.head, entry.storage.segment, owner)
        self._id = f"{position}-{writer}"
        try:
            if self._leaving is None:
                await primaries.reserve()
            updates = await self._pin()
            shutdowns = self._shutdowns(max(updates))
            if (
                previous is None
                or updates != [file.updates for file in previous.slices]
                or (shutdowns and shutdowns != previous.shutdowns)
            ):
                files = await self._write(stored, schedule, max(updates))
                manifest = Manifest(
                    table=self._name,
                    owner=owner,
                    spec=self._store.layouts.whole_spec(self._name, entry),
                    time=started,
                    shards=len(primaries.replicas),
                    folder=self._id,
                    slices=tuple(files),
                    shutdowns=shutdowns,
                )
                await run(stored.commit, position, manifest)
                schedule.abandoned.clear()
                with contextlib.suppress(ParamserverError):  # the next checkpoint tries again
                    await run(stored.collect, MIN_KEPT)
        except ParamserverError:
            await primaries.end(self._id)
            with contextlib.suppress(ParamserverError):
                await run(stored.abandon, [*schedule.abandoned])
            raise
        await primaries.end(self._id, self._leaving)

    def _shutdowns(self, version: int) -> tuple[CleanShutdown, ...]:
        """Return the table's recent clean shutdowns, including the current one at ``version``.

        The result is empty unless this checkpoint saves a versioned table for a shutdown.
        """
        entry = self._entry
        if self._leaving is None or entry.storage is None or not entry.spec.is_versioned:
            return ()
        table = self._store.tables.get(self._name)
        if table is None or COMMIT_SLICE not in table.slices:
            raise Moved(f"the first slice of table {self._name!r} has moved")
        writer = table.slices[COMMIT_SLICE].vectors.owner or entry.storage.last_writer
        shutdown = CleanShutdown(entry.attempt, version, writer)
        return (*entry.storage.shutdowns, shutdown)[-MAX_SHUTDOWNS:]

    async def _pin(self) -> list[int]:
        """Pin the table's slices, and return their update counts.

        Counts that differ may mean that a push has reached only some slices. A shutdown pauses all
        pushes, which would leave that one half applied. So the lagging slices may catch up first.
        Without BSP, this is tried only for a single push; see `paramserver.shard.pinning.PinWork.lag`.

        A full shard, or the death of a client, can leave a BSP step open on some slices for any length
        of time. That step was not acknowledged, so the checkpoint is taken at its start if possible.
        """
        spec = self._entry.spec
        message = PinSlices(self._name, self._id, [], self._leaving)
        versions = await self._primaries.pin(message)
        lowest = min(updates for updates, _ in versions)
        highest = max(updates for updates, _ in versions)
        if spec.is_versioned:  # that version is published, so every slice has received it
            return [highest] * len(versions)
        may_catch_up = highest > lowest if spec.consistency == "bsp" else highest == lowest + 1
        if self._leaving is not None and may_catch_up:
            versions = await self._primaries.pin(replace(message, catch_up=highest))
        if can_pin_previous(spec):
            _, oldest_step = min(versions)
            _, newest_step = max(versions)
            if newest_step == oldest_step + 1:
                versions = await self._primaries.pin(replace(message, open_step=oldest_step))
        return [updates for updates, _ in versions]

    async def _write(
        self, stored: CheckpointLog, schedule: _Schedule, updates: int
    ) -> list[StoredSlice]:
        """Ask the primaries to write their pinned slices to the storage, and return the files.

        Each slice is written as of the update count ``updates``, if possible.
        """
        if self._leaving is not None and self._entry.spec.consistency != "bsp":
            updates = 0  # the table is paused, so no slice would catch up
        message = WriteSlices(
            self._name, self._id, self._id, updates, schedule.failures < MAX_EXACT_FAILURES
        )
        await self._calls.run(stored.collect, MIN_KEPT)
        try:
            return await self._primaries.write(message)
        except ParamserverError:
            schedule.abandoned.append(self._id)
            raise
