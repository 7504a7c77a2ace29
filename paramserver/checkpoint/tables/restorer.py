"""Runs on the leader to restore durable tables, and to delete the checkpoints of dropped tables.

It reaches the storage only through shards, so workers and spare peers need no access to it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from dataclasses import dataclass

from paramserver.base import (
    POLL_INTERVAL,
    PROBE_TIMEOUT,
    PauseAwareClock,
    PeerId,
    gather_or_cancel,
    pluralize,
)
from paramserver.checkpoint.messages import (
    Acknowledged,
    DropStoredTable,
    ListStoredTables,
    ReportCheckpoints,
)
from paramserver.cluster import (
    MAX_POLL_GAP,
    ClusterMap,
    Coordinator,
    Leader,
    MapView,
    Member,
    MemberInfo,
    absent_chains,
    restore_tables,
    storage_conflicts,
    storage_shards,
    tables_to_restore,
    with_checkpoints,
)
from paramserver.cluster.messages import Problem, StoredTable
from paramserver.config import ClusterConfig
from paramserver.errors import NotReady, ParamserverError, StorageFailed
from paramserver.rpc import ConnectionPool, Request, Response, collect_handlers, handles

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Restorer:
    """Restores tables after a restart of the cluster, and after the loss of all replicas of a slice.

    The restorer does nothing unless this peer is the leader and the shards have a storage.

    Args:
        leader: Writes the cluster map.
        coordinator: The cluster's membership.
        pool: Connections to other peers.
        view: The cluster map.
        config: The timeouts.
    """

    leader: Leader
    coordinator: Coordinator
    pool: ConnectionPool
    view: MapView
    config: ClusterConfig

    def __post_init__(self) -> None:
        self.handlers = collect_handlers(self)
        self._now = asyncio.get_running_loop().time
        self._awake = PauseAwareClock(self._now(), MAX_POLL_GAP)
        self._absent_since: dict[Member, float] = {}
        self._waiting: tuple[float, set[PeerId]] | None = None  # since when, and with which shards
        self._unsaved: set[tuple[str, int]] = set()  # lost tables without a checkpoint
        self._said: list[str] = []
        self._turn = 0

    def problems(self) -> list[Problem]:
        """Return why this leader cannot restore tables, if it cannot."""
        return [Problem(kind="restore_failed", message=text, peers=[]) for text in self._said]

    @handles(ReportCheckpoints)
    async def _record(self, request: Request[ReportCheckpoints]) -> Response:
        await self.leader.update_map(lambda v: with_checkpoints(v.map, request.message.tables))
        return Response(Acknowledged())

    async def drop_checkpoints(self, name: str, attempt: int) -> None:
        """Delete a table's checkpoints.

        The leader does this before it drops the table, or a restart of the cluster could restore it.

        Raises:
            NotReady, RequestFailed: No shard could delete them.
        """
        view = await self.leader.read_view()
        entry, shards = view.map.tables.get(name), storage_shards(view)
        if entry is None or entry.attempt != attempt or entry.storage is None:
            return
        if not shards:
            raise NotReady(f"cannot drop table {name!r}: no shard has cluster.storage")
        shards = [one for one in shards if view.present[one.name].storage == entry.storage.identity]
        if not shards:  # otherwise a storage that is gone for good would block the cluster forever
            log.warning(
                "table %s leaves its checkpoints in storage %s", name, entry.storage.identity
            )
            return
        self._turn += 1
        await self.pool.request(
            shards[self._turn % len(shards)].address,
            DropStoredTable(entry.storage.folder),
            timeout=self.config.timeout,
        )

    async def run(self) -> None:
        """Restore tables whenever this peer is the leader, until cancelled."""
        while True:
            if self.leader.leads and self._shards():
                try:
                    await self._restore()
                except StorageFailed as error:
                    self._say([f"cannot restore tables: {error}"])
                except NotReady as error:
                    log.debug("cannot restore tables yet: %s", error)
                except ParamserverError as error:
                    self._say([f"cannot restore tables: {error}"])
                await asyncio.sleep(POLL_INTERVAL if self.view.map.restored else POLL_INTERVAL / 4)
            else:
                self._absent_since, self._waiting, self._said = {}, None, []
                await self.coordinator.changes.until(
                    lambda: self.leader.leads and bool(self._shards()), POLL_INTERVAL
                )

    def _shards(self) -> dict[PeerId, MemberInfo]:
        members = self.coordinator.members.current.values()
        return {m.id: m for m in members if m.storage and not m.leaving}

    async def _restore(self) -> None:
        before = self.view.map
        lost = await self._lost_tables(before)
        shards = sorted(self._shards().values(), key=lambda shard: shard.address)
        conflicts = storage_conflicts(before, {shard.name: shard.storage for shard in shards})
        if conflicts or not shards or (before.restored == shards[0].storage and not lost):
            self._waiting = None
            self._say(conflicts)
            return
        self._turn += 1
        shard = shards[self._turn % len(shards)]
        identity = shard.storage or ""
        stored = await self.pool.request(
            shard.address, ListStoredTables(), timeout=self.config.recovery_timeout
        )
        tables, ambiguous = tables_to_restore(before, stored.tables, lost)
        problems = [f"cannot restore a table: {error}" for error in (*stored.errors, *ambiguous)]
        for name in sorted(lost - tables.keys()) if not problems else ():
            log.warning(
                "table %s has lost all replicas of a slice, and has no checkpoint: drop it",
                name,
            )
            self._unsaved.add((name, before.tables[name].attempt))
        self._say(problems)
        if self._awaits_shards(tables):
            return
        await self.leader.update_map(
            lambda view: restore_tables(view, before, tables, identity, complete=not problems)
        )
        self._waiting = None
        for name, table in tables.items():
            log.log(
                logging.WARNING if name in lost else logging.INFO,
                "restoring table %s from its checkpoint of %s%s",
                name,
                time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(table.time)),
                ": all replicas of some slices were lost" if name in lost else "",
            )
        await self.view.changes.until(lambda: self.view.map is not before, POLL_INTERVAL)
        if problems:
            await asyncio.sleep(self.config.timeout)

    def _awaits_shards(self, tables: Mapping[str, StoredTable]) -> bool:
        """Return True if the restore should wait for more shards to join.

        The shards that have joined so far may not have enough memory for the tables.
        """
        shards, wanted = self._shards(), max((t.shards for t in tables.values()), default=0)
        if len(shards) >= wanted:
            return False
        delay = self.config.restore_delay
        if self._waiting is None or shards.keys() - self._waiting[1]:
            self._waiting = self._now(), set(shards)
            missing = pluralize(wanted - len(shards), "more shard")
            log.info("waiting up to %g s for %s before restoring tables", delay, missing)
        return self._now() - self._waiting[0] < delay

    async def _lost_tables(self, cluster_map: ClusterMap) -> set[str]:
        """Return the durable tables that have a chain whose members are all gone for good."""
        self._unsaved &= {(name, entry.attempt) for name, entry in cluster_map.tables.items()}
        registered = {member.id for member in self.coordinator.members.current.values()}
        chains = [
            (name, members)
            for name, members in absent_chains(cluster_map, registered)
            if (name, cluster_map.tables[name].attempt) not in self._unsaved
        ]
        now = self._awake.read(self._now())
        since = {m: self._absent_since.get(m, now) for _, members in chains for m in members}
        self._absent_since = since
        if not since:
            return set()
        gone = await gather_or_cancel(self._is_gone(m, now - at) for m, at in since.items())
        dead = {member for member, is_gone in zip(since, gone, strict=True) if is_gone}
        return {name for name, members in chains if dead.issuperset(members)}

    async def _is_gone(self, member: Member, absent_for: float) -> bool:
        """Return True if an unregistered peer has exited, or has been silent for too long.

        A silent peer is given time because it may only be frozen or cut off, and may come back with
        pushes that are in no checkpoint.
        """
        successor = self.coordinator.members.current.get(member.name)
        if successor is not None and successor.id != member.id:
            return True
        if absent_for > self.config.recovery_timeout and self.coordinator.quiesced:
            return True
        try:
            remote = (await self.pool.connection(member.address, PROBE_TIMEOUT)).remote
        except ParamserverError as error:
            return isinstance(error.__cause__, ConnectionRefusedError)
        return (remote.name, remote.incarnation) != member.id

    def _say(self, problems: list[str]) -> None:
        """Log a warning for each problem that the previous call did not report."""
        for problem in problems:
            if problem not in self._said:
                log.warning("%s", problem)
        self._said = problems
