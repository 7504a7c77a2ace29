"""Runs on the leader to restore durable tables, and to delete the checkpoints of dropped tables.

It reaches the storage only through shards, so other peers need no access to it.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import batched

from paramserver.base import (
    POLL_INTERVAL,
    PauseAwareClock,
    PeerId,
    pluralize,
)
from paramserver.checkpoint.messages import (
    DropStoredTable,
    Holder,
    ListStoredTables,
    ReportCheckpoints,
    StoredTables,
)
from paramserver.cluster import (
    MAX_POLL_GAP,
    Leader,
    MapView,
    absent_chains,
    is_gone,
    parse_map,
    restore_tables,
    storage_conflicts,
    storage_shards,
    tables_to_restore,
    with_checkpoints,
    with_stored_id,
)
from paramserver.cluster.messages import Problem, StoredTable
from paramserver.config import ClusterConfig
from paramserver.coordination import Coordinator, Member, MemberInfo
from paramserver.errors import NotReady, ParamserverError, StorageFailed, WrongCluster
from paramserver.rpc import ConnectionPool, Done, Request, Response, collect_handlers, handles

log = logging.getLogger(__name__)

TABLES_PER_MAP = 100
"""The most tables that one map restores, because the leader answers no probe while it places them."""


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
        self._silent_since: dict[tuple[Member, int | None], float] = {}  # by shard and renewals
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
        return Response(Done())

    async def drop_checkpoints(self, name: str, attempt: int) -> None:
        """Delete a table's checkpoints.

        The leader does this before it drops the table, or a restart of the cluster could restore it.

        Raises:
            NotReady, RequestFailed: No shard could delete them.
        """
        view = await self.leader.read_view()
        entry = view.map.tables.get(name)
        shards = storage_shards(view)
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
                except (StorageFailed, WrongCluster) as error:
                    self._say([f"cannot restore tables: {error}"])
                except NotReady as error:
                    log.debug("cannot restore tables yet: %s", error)
                except ParamserverError as error:
                    self._say([f"cannot restore tables: {error}"])
                await asyncio.sleep(POLL_INTERVAL if self.view.map.restored else POLL_INTERVAL / 4)
            else:
                self._silent_since = {}
                self._waiting = None
                self._said = []
                await self.coordinator.changes.until(
                    lambda: self.leader.leads and bool(self._shards()), POLL_INTERVAL
                )

    def _shards(self) -> dict[PeerId, MemberInfo]:
        members = self.coordinator.members.current.values()
        return {m.id: m for m in members if m.storage and not m.leaving}

    async def _restore(self) -> None:
        before = self.view.map
        self._unsaved &= {(name, entry.attempt) for name, entry in before.tables.items()}
        absent = [
            (name, members)
            for name, members in absent_chains(before, self._registered())
            if (name, before.tables[name].attempt) not in self._unsaved
        ]
        shards = sorted(self._shards().values(), key=lambda shard: shard.address)
        conflicts = storage_conflicts(before, {shard.name: shard.storage for shard in shards})
        if conflicts or not shards or (before.restored == shards[0].storage and not absent):
            self._waiting = None
            self._silent_since = {}
            self._say(conflicts)
            return
        self._turn += 1
        shard = shards[self._turn % len(shards)]
        identity = shard.storage or ""
        reply = await self.pool.request(
            shard.address, ListStoredTables(), timeout=self.config.recovery_timeout
        )
        stored = StoredTables.from_reply(reply)
        saved = parse_map(stored.saved_map) if stored.saved_map is not None else None
        self.leader.consult_storage(saved)
        if saved is not None and saved.cluster_id != before.cluster_id:
            await self.leader.update_map(lambda view: with_stored_id(view, saved.cluster_id))
        if before.recovering:
            self._say([])
            return
        # Before its first table, a cluster knows nothing of what the holders have, such as runs.
        missing = {table.folder for table in stored.tables if table.name not in before.tables}
        holders = [one for one in stored.holders if not before.founded or missing & {*one.folders}]
        suspects = [*(one.member for one in holders), *(m for _, chain in absent for m in chain)]
        gone = await self._gone(suspects, stored.holders)
        lost = {name for name, members in absent if gone.issuperset(members)}
        holders = [holder for holder in holders if holder.member not in gone]
        waits = [_waiting_for(h.member) for h in holders if h.member.id not in self._registered()]
        if holders and not before.founded:
            self._say(waits)
            await asyncio.sleep(POLL_INTERVAL / 2)
            return
        held = {folder for holder in holders for folder in holder.folders} & missing
        tables, ambiguous = tables_to_restore(before, stored.tables, lost)
        tables = {name: table for name, table in tables.items() if table.folder not in held}
        problems = [f"cannot restore a table: {error}" for error in (*stored.errors, *ambiguous)]
        if not problems:
            for name in sorted(lost - tables.keys()):
                log.warning(
                    "table %s has lost all replicas of a slice, and has no checkpoint: drop it",
                    name,
                )
                self._unsaved.add((name, before.tables[name].attempt))
        self._say([*problems, *waits])
        if self._awaits_shards(tables):
            return
        complete = not problems and not held
        batches = [*batched(tables.items(), TABLES_PER_MAP, strict=False)] or [()]
        for batch in batches:
            is_last = batch is batches[-1]
            await self.leader.update_map(
                partial(
                    restore_tables,
                    before=before,
                    tables=dict(batch),
                    identity=identity,
                    complete=complete and is_last,
                )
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
        shards = self._shards()
        wanted = max((t.shards for t in tables.values()), default=0)
        if len(shards) >= wanted:
            return False
        delay = self.config.restore_delay
        if self._waiting is None or shards.keys() - self._waiting[1]:
            self._waiting = self._now(), set(shards)
            missing = pluralize(wanted - len(shards), "more shard")
            log.info("waiting up to %g s for %s before restoring tables", delay, missing)
        return self._now() - self._waiting[0] < delay

    def _registered(self) -> set[PeerId]:
        return {member.id for member in self.coordinator.members.current.values()}

    async def _gone(self, shards: Iterable[Member], holders: Iterable[Holder]) -> set[Member]:
        """Return the unregistered ``shards`` that have exited, or have been silent for too long.

        A shard is not silent as long as it renews its record among the ``holders`` in the storage.
        """
        now = self._awake.read(self._now())
        registered = self._registered()
        renewals = {holder.member: holder.renewals for holder in holders}
        keys = [(shard, renewals.get(shard)) for shard in shards if shard.id not in registered]
        since = self._silent_since = {key: self._silent_since.get(key, now) for key in keys}
        gone = await asyncio.gather(*(self._is_gone(key[0], now - at) for key, at in since.items()))
        return {shard for (shard, _), dead in zip(since, gone, strict=True) if dead}

    async def _is_gone(self, member: Member, silent_for: float) -> bool:
        """Return True if an unregistered peer has exited, or has been silent for too long.

        A silent peer is given time because it may only be frozen or cut off, and may come back with
        pushes that are in no checkpoint.
        """
        successor = self.coordinator.members.current.get(member.name)
        if (
            successor is not None
            and successor.id != member.id
            and successor.address == member.address
        ):
            return True
        if silent_for > self.config.recovery_timeout and self.coordinator.quiesced:
            return True
        return await is_gone(self.pool, member)

    def _say(self, problems: list[str]) -> None:
        """Log a warning for each problem that the previous call did not report."""
        for problem in problems:
            if problem not in self._said:
                log.warning("%s", problem)
        self._said = problems


def _waiting_for(shard: Member) -> str:
    return (
        f"the restore waits for shard {shard.name} at {shard.address}, because it may still hold newer "
        "pushes; let it reach the coordinator, with the same secret; SIGTERM saves its tables only if "
        "all their replicas are alive; a shard that is silent for cluster.recovery_timeout is given up"
    )
