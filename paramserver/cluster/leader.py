"""The leader's duties: keep the map in step with the members, start and end runs.

Each write is fenced: it is one multi with a version check of the leader's own election node, so a
deposed leader changes nothing. A leader is deposed by `paramserver.cluster.failure_detector` if it is
dead, else when its session ends. `paramserver.cluster.decisions` decides what is written, and is pure.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace

from paramserver.base.clock import Clock
from paramserver.base.identity import PeerId
from paramserver.base.timing import POLL_INTERVAL, PROBE_TIMEOUT
from paramserver.base.waiting import Notifier
from paramserver.cluster.decisions import add_table, decide, drop_table
from paramserver.cluster.failover import promote_joining, remove_unreachable, unreachable_replicas
from paramserver.cluster.failure_detector import FailureDetector
from paramserver.cluster.map import ClusterMap, Member, initial_map, parse_map
from paramserver.cluster.map_view import MapView
from paramserver.cluster.recovery_timer import RecoveryTimer
from paramserver.cluster.run_specs import RunSpecs
from paramserver.cluster.stored_map import StoredMap
from paramserver.cluster.view import LeaderView, Registration, is_registered
from paramserver.coordination.coordinator import ABSENT, Coordinator
from paramserver.coordination.layout import is_name
from paramserver.coordination.members import MemberInfo
from paramserver.coordination.store.interface import LARGEST_VALUE
from paramserver.errors import (
    BadVersion,
    Fenced,
    InvalidDocument,
    NotReady,
    ParamserverError,
    StoreError,
    ValueTooLarge,
)
from paramserver.spec.run import RunSpec
from paramserver.spec.table import TableSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.cluster import GetMap
from paramserver.wire.messages.scheduler import WatchRun

log = logging.getLogger(__name__)

MAX_TABLES_BYTES = LARGEST_VALUE - 64 * 1024
"""Bytes that the map may have with the tables of programs; the rest is for the table of a run."""


class Leader:
    """Leads while this peer's term lasts, and is idle otherwise.

    ``view`` has the newest map known here, and ``stored`` reads the coordinator's. ``detector`` knows
    the members that cannot be reached. New tables have ``replicas`` copies. ``recovery_timeout`` is the seconds
    for which a run waits that the coordinator lost; ``clock`` returns monotonic seconds. For
    ``rejoin_grace`` seconds from now members may come back that know the coordinator's last map.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        pool: ConnectionPool,
        view: MapView,
        stored: StoredMap,
        detector: FailureDetector,
        *,
        replicas: int,
        recovery_timeout: float,
        rejoin_grace: float = 0.0,
        clock: Clock = time.monotonic,
    ) -> None:
        self._queried: set[PeerId] = set()
        self._rejected_snapshots: set[tuple[PeerId, str | None]] = set()
        self._view = view
        self._replicas = replicas
        self._clock = clock
        self._rejoin_deadline = clock() + rejoin_grace
        self._stored = stored
        self._detector = detector
        self._coordinator = coordinator
        self._pool = pool
        self._changes = Notifier()
        self._specs = RunSpecs()
        self._dirty = True
        self._last_error = ""
        self._recovery_timer = RecoveryTimer(clock(), recovery_timeout)
        self._awaited: frozenset[tuple[str, int]] = frozenset()
        self._stepped_down_for: set[PeerId] = set()
        self._lock = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<Leader, term {self._coordinator.election.term}>"

    @property
    def leads(self) -> bool:
        """True if this peer's term is valid now."""
        return self._coordinator.election.leads

    def wake(self) -> None:
        """Look again soon: members, runs or the map may have changed."""
        self._dirty = True
        self._changes.notify()

    async def run(self) -> None:
        """Do a leader's duties while this peer leads, until cancelled."""
        while True:
            await self._changes.until(lambda: self._dirty, POLL_INTERVAL)
            self._dirty = False
            if not self.leads:
                self._coordinator.records.report("the leader", {})
                continue
            try:
                await self._reconcile()
                self._last_error = ""
            except (Fenced, BadVersion) as error:
                log.debug("not written: %s", error)
            except InvalidDocument as error:
                log.debug("nothing is decided: %s", error)  # who follows the map has reported it
            except ParamserverError as error:
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    log.warning("this peer leads the cluster, and cannot write now: %s", error)

    async def _reconcile(self) -> None:
        async with self._lock:
            members = self._coordinator.members
            if members.mine is None or members.mine.name not in members.current:
                return  # the members are not read yet
            view, version = await self._read_view()
            if await self._step_down_if_partitioned(view):
                return
            await self._withdraw_orphaned_run(view)
            decision = decide(view)
            for run, outcome in decision.outcomes.items():
                log.warning("run %s ends: %s", run, outcome.get("error", outcome["status"]))
                await self._coordinator.records.put_outcome(run, outcome)
            if decision.map is not None:
                if view.map_lost:
                    log.warning("the coordinator had forgotten the cluster: this peer reminds it")
                await self._write_decision(decision.map, version)
            for (
                run
            ) in decision.expired_outcomes:  # last: a node that cannot be deleted keeps nothing up
                await self._coordinator.records.drop_outcome(run, leading=True)

    async def _step_down_if_partitioned(self, view: LeaderView) -> bool:
        """Step down, once for each such peer, if this one cannot reach the last copy of some slices.

        Another peer may reach it, as the workers do, and then the run is well.
        """
        lost = (unreachable_replicas(view) & self._detector.silent) - self._stepped_down_for
        if not lost or not await self._coordinator.election.step_down():
            return False
        self._stepped_down_for |= lost
        names = ", ".join(sorted(peer.name for peer in lost))
        log.warning("this peer cannot reach %s: another one leads from now on", names)
        return True

    async def _write_decision(self, cluster_map: ClusterMap, version: int) -> None:
        """Write a map; a run that it has no room for fails, since it would wait for ever."""
        try:
            await self._write(cluster_map, version)
        except ValueTooLarge as error:
            if cluster_map.run is None:
                raise
            text = (
                f"the map has no room for the run ({error}): shorten the run's table of learning "
                "rates, or drop tables with `paramserver tables drop NAME`"
            )
            log.warning("run %s cannot begin: %s", cluster_map.run.name, text)
            outcome = {"status": "failed", "error": text, "attempt": cluster_map.run.attempt}
            await self._coordinator.records.put_outcome(cluster_map.run.name, outcome)

    async def _withdraw_orphaned_run(self, view: LeaderView) -> None:
        """Withdraw the run under way if its driver has been gone for the run's ``recovery_timeout``."""
        run = view.map.run
        spec = view.runs.get(run.name) if run is not None else None
        if (
            spec is None
            or spec.driver is None
            or is_registered(view, spec.driver)
            or not view.quiesced
        ):
            return
        if spec.driver not in view.awaited:
            log.warning("run %s is withdrawn: its driver %s is gone", spec.name, spec.driver[0])
            await self._coordinator.records.drop_config(spec.name, leading=True)

    async def create_table(
        self, name: str, spec: TableSpec, *, creation: int, exist_ok: bool
    ) -> int:
        """Add a table to the map; return the map's serial. See `add_table`.

        Raises:
            NotReady: this peer does not lead, or there is no shard.
            TableExists: there is a table of that name already.
            Refused: there is no room in the map.
        """
        return await self._update_map(
            lambda view: add_table(
                view, name, spec, MAX_TABLES_BYTES, creation=creation, exist_ok=exist_ok
            )
        )

    async def drop_table(self, name: str, attempt: int) -> int:
        """Take a table out of the map; return the map's serial. If it has gone that is no error.

        Raises:
            NotReady: this peer does not lead.
            Refused: a run needs the table.
        """
        return await self._update_map(lambda view: drop_table(view, name, attempt))

    async def promote_joining(
        self, tail: PeerId, joining: PeerId, chain_version: int, tables: Collection[str | None]
    ) -> None:
        """Let a newcomer join the chains for which it was filled: see `promote_joining`.

        Raises:
            NotReady: this peer does not lead.
        """
        await self._update_map(
            lambda view: promote_joining(view.map, tail, joining, chain_version, tables)
        )

    async def remove_unreachable(
        self,
        sender: PeerId,
        successor: PeerId,
        serial: int,
        tables: Collection[str | None],
        *,
        snapshots: bool,
    ) -> None:
        """Take a member out of the chains in which the one before cannot reach it: see `remove_unreachable`.

        Raises:
            NotReady: this peer does not lead.
        """
        if snapshots:
            current = self._members_by_id()
            self._rejected_snapshots = {
                entry for entry in self._rejected_snapshots if entry[0] in current
            }
            self._rejected_snapshots |= {(successor, table) for table in tables}
        await self._update_map(
            lambda view: remove_unreachable(
                view,
                sender,
                successor,
                serial,
                tables,
                rejected=self._rejected_snapshots if snapshots else None,
            )
        )

    async def _update_map(self, change: Callable[[LeaderView], ClusterMap]) -> int:
        """Write the map that ``change`` makes; return its serial."""
        if not self.leads:
            raise NotReady("this peer does not lead the cluster now: ask again")
        async with self._lock:
            try:
                view, version = await self._read_view()
                if view.run_config_lost:
                    raise NotReady(
                        "the coordinator was wiped, and the driver of the run under way has yet to ask "
                        "for it again: ask again in a moment"
                    )
                cluster_map = change(view)
                if cluster_map.serial > view.map.serial:
                    await self._write(cluster_map, version)
            except (Fenced, StoreError) as error:
                raise NotReady(f"the leader cannot write the map now: {error}") from error
            return cluster_map.serial

    async def _read_view(self) -> tuple[LeaderView, int]:
        """Read all that a leader decides by; return it with the map's version in the store.

        Raises:
            Unreadable: the map cannot be read, so nothing can be decided.
        """
        document = await self._coordinator.records.map_document()
        cluster_map, known = self._stored.read(document), self._view.map
        if document is None and not known.serial:
            cluster_map = initial_map(time.time())
        map_lost = cluster_map.serial < known.serial
        runs = self._specs.parse(await self._coordinator.records.config_documents())
        ended, stale_outcomes = await self._outcomes(runs)
        present = {
            info.name: Registration(
                Member(name=info.name, incarnation=info.incarnation, address=info.address),
                tuple(info.roles),
                info.leaving,
            )
            for info in self._coordinator.members.current.values()
        }
        view = LeaderView(
            present,
            known if map_lost else cluster_map,
            runs,
            ended,
            replicas=self._replicas,
            stale_outcomes=stale_outcomes,
            invalid_runs={
                name: reason for name, reason in self._specs.invalid_runs.items() if is_name(name)
            },
            map_lost=map_lost,
            quiesced=self._coordinator.quiesced,
            removed=self._coordinator.removals.removed,
            suspects=self._coordinator.removals.suspects,
            unreachable=self._detector.unreachable,
            unconfirmed=self._detector.unconfirmed,
        )
        now = self._clock()
        awaited = self._recovery_timer.awaited_peers(view, now)
        for name, _ in awaited - self._awaited:
            log.warning(
                "%s is silent: its run waits for it for cluster.recovery_timeout at most", name
            )
        self._awaited = awaited
        view = replace(
            view, awaited=awaited, run_abandoned=self._recovery_timer.is_run_abandoned(view, now)
        )
        if self._may_preempt(view):
            view = replace(view, finished=await self._has_finished(view.map))
        return view, document.version if document is not None else ABSENT

    async def _outcomes(self, runs: Mapping[str, RunSpec]) -> tuple[frozenset[str], frozenset[str]]:
        """Return the runs that have ended, and those of which an earlier attempt has.

        Reports outcomes and configurations that cannot be read.
        """
        records = self._coordinator.records
        outcomes = await records.outcomes()
        unreadable = {
            name: str(value)
            for name, value in outcomes.items()
            if isinstance(value, InvalidDocument)
        }
        problems = {
            f"outcomes/{name}": f"passed over: {reason}" for name, reason in unreadable.items()
        }
        problems |= {
            f"config/{name}": f"no run begins of it: {reason}"
            for name, reason in self._specs.invalid_runs.items()
        }
        records.report("the leader", problems)
        stale_outcomes = frozenset(
            name
            for name, spec in runs.items()
            if isinstance(outcome := outcomes.get(name), dict)
            and outcome.get("attempt", spec.attempt) != spec.attempt
        )
        return frozenset(outcomes.keys() - unreadable.keys() - stale_outcomes), stale_outcomes

    def _may_preempt(self, view: LeaderView) -> bool:
        """Return True if a run waits, and the one under way ends for it if it has finished."""
        run, scheduler = view.map.run, view.map.scheduler()
        if (
            run is None
            or scheduler is None
            or scheduler.id in view.unreachable
            or not view.queued_runs
        ):
            return False
        spec = view.runs.get(run.name)
        return spec is not None and not is_registered(view, spec.driver)

    async def _has_finished(self, cluster_map: ClusterMap) -> bool:
        """Ask the scheduler whether its run has ended."""
        scheduler = cluster_map.scheduler()
        assert cluster_map.run is not None
        assert scheduler is not None
        try:
            reply = await self._pool.request(
                scheduler.address,
                WatchRun(run=cluster_map.run.name, after=-1),
                timeout=PROBE_TIMEOUT,
            )
        except ParamserverError as error:
            log.debug(
                "it is not known whether run %s has finished: %s", cluster_map.run.name, error
            )
            return False
        return bool(reply.state["phase"] == "finished")

    async def _write(self, cluster_map: ClusterMap, version: int) -> None:
        if version == ABSENT and not self._view.map.serial:
            await self._check_no_map_exists()
        await self._coordinator.records.put_map(self._stored.dump(cluster_map), version)
        self.wake()

    async def _check_no_map_exists(self) -> None:
        """Learn the map from the other members before the first one is written.

        A peer that has just joined may lead a cluster whose coordinator was wiped.

        Raises:
            BadVersion: a member knows a map, which this peer knows now too; or one may come back that
                does.
        """
        members = self._coordinator.members
        await self._fetch_maps(
            [member for member in members.current.values() if member != members.mine]
        )
        if self._view.map.serial:
            self.wake()
            raise BadVersion("the coordinator had lost the map, which other peers know")
        if self._clock() < self._rejoin_deadline:
            raise BadVersion("peers that know the coordinator's last map may come back")

    async def recover_map(self) -> None:
        """Learn newer maps that members know, if this peer hosts the coordinator; until cancelled.

        The coordinator forgets the map with each restart, and a run may go on meanwhile. If no member
        brings a map soon, this peer begins one: clients of an earlier cluster see that theirs is over.
        The first map's serial is the time, and a machine's clock may go back with its restart: the
        members would follow no map of this peer then.
        """
        while True:
            known = self._view.map.serial
            current, members = self._members_by_id(), self._coordinator.members
            others = {peer: member for peer, member in current.items() if member != members.mine}
            new = [member for peer, member in others.items() if peer not in self._queried]
            responded = await self._fetch_maps(new)
            self._queried = self._queried & current.keys() | responded
            if self._view.map.serial != known:
                self.wake()
            elif (
                not known and len(responded) == len(new) and self._clock() >= self._rejoin_deadline
            ):
                with contextlib.suppress(StoreError):
                    await self._coordinator.records.begin_map(initial_map(time.time()).dump())
            await asyncio.sleep(POLL_INTERVAL)

    def _members_by_id(self) -> dict[PeerId, MemberInfo]:
        members = self._coordinator.members.current.values()
        return {member.id: member for member in members}

    async def _fetch_maps(self, members: Iterable[MemberInfo]) -> set[PeerId]:
        """Learn the newest map that some members know; return those that answered."""
        responded = set()

        async def fetch(member: MemberInfo) -> None:
            try:
                reply = await self._pool.request(
                    member.address, GetMap(after=0, wait=0.0), timeout=PROBE_TIMEOUT
                )
                if reply.document is not None:
                    self._view.update(parse_map(reply.document))
                responded.add(member.id)
            except ParamserverError as error:
                log.debug("the map that %s knows is not known here: %s", member.name, error)

        await asyncio.gather(*map(fetch, members))
        return responded
