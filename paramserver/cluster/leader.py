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
from paramserver.cluster.absences import Absences
from paramserver.cluster.decisions import add_table, decide, drop_table
from paramserver.cluster.failover import join, out_of_reach, pass_over
from paramserver.cluster.failure_detector import FailureDetector
from paramserver.cluster.map import ClusterMap, Member, first_map, parse_map
from paramserver.cluster.map_view import MapView
from paramserver.cluster.run_specs import RunSpecs
from paramserver.cluster.stored_map import StoredMap
from paramserver.cluster.view import Present, View, is_here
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

ROOM_FOR_TABLES = LARGEST_VALUE - 64 * 1024
"""Bytes that the map may have with the tables of programs; the rest is for the table of a run."""


class Leader:
    """Leads while this peer's term lasts, and is idle otherwise.

    ``view`` has the newest map known here, and ``stored`` reads the coordinator's. ``detector`` knows
    the members that cannot be reached. New tables have ``replicas`` copies. ``patience`` is the seconds
    for which a run waits that the coordinator lost; ``clock`` returns monotonic seconds. For
    ``returning`` seconds from now members may come back that know the coordinator's last map.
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
        patience: float,
        returning: float = 0.0,
        clock: Clock = time.monotonic,
    ) -> None:
        self._asked: set[PeerId] = set()
        self._refused: set[tuple[PeerId, str | None]] = set()
        self._view = view
        self._replicas = replicas
        self._clock = clock
        self._all_back_at = clock() + returning
        self._stored = stored
        self._detector = detector
        self._coordinator = coordinator
        self._pool = pool
        self._changes = Notifier()
        self._specs = RunSpecs()
        self._dirty = True
        self._said = ""
        self._absences = Absences(clock(), patience)
        self._away: frozenset[tuple[str, int]] = frozenset()
        self._passed_on: set[PeerId] = set()
        self._lock = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<Leader, term {self._coordinator.election.term}>"

    @property
    def leads(self) -> bool:
        """True if this peer's term is valid now."""
        return self._coordinator.election.leads

    def look_again(self) -> None:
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
                await self._govern()
                self._said = ""
            except (Fenced, BadVersion) as error:
                log.debug("not written: %s", error)
            except InvalidDocument as error:
                log.debug("nothing is decided: %s", error)  # who follows the map has reported it
            except ParamserverError as error:
                if str(error) != self._said:
                    self._said = str(error)
                    log.warning("this peer leads the cluster, and cannot write now: %s", error)

    async def _govern(self) -> None:
        async with self._lock:
            members = self._coordinator.members
            if members.mine is None or members.mine.name not in members.current:
                return  # the members are not read yet
            view, version = await self._look()
            if await self._let_another_try(view):
                return
            await self._end_orphan(view)
            decision = decide(view)
            for run, outcome in decision.outcomes.items():
                log.warning("run %s ends: %s", run, outcome.get("error", outcome["status"]))
                await self._coordinator.records.put_outcome(run, outcome)
            if decision.map is not None:
                if view.lost:
                    log.warning("the coordinator had forgotten the cluster: this peer reminds it")
                await self._write_decision(decision.map, version)
            for run in decision.forget:  # last: a node that cannot be deleted keeps nothing up
                await self._coordinator.records.drop_outcome(run, leading=True)

    async def _let_another_try(self, view: View) -> bool:
        """Step down, once for each such peer, if this one cannot reach the last copy of some slices.

        Another peer may reach it, as the workers do, and then the run is well.
        """
        lost = (out_of_reach(view) & self._detector.silent) - self._passed_on
        if not lost or not await self._coordinator.election.step_down():
            return False
        self._passed_on |= lost
        names = ", ".join(sorted(one.name for one in lost))
        log.warning("this peer cannot reach %s: another one leads from now on", names)
        return True

    async def _write_decision(self, placed: ClusterMap, version: int) -> None:
        """Write a map; a run that it has no room for fails, since it would wait for ever."""
        try:
            await self._write(placed, version)
        except ValueTooLarge as error:
            if placed.run is None:
                raise
            text = (
                f"the map has no room for the run ({error}): shorten the run's table of learning "
                "rates, or drop tables with `paramserver tables drop NAME`"
            )
            log.warning("run %s cannot begin: %s", placed.run.name, text)
            outcome = {"status": "failed", "error": text, "attempt": placed.run.attempt}
            await self._coordinator.records.put_outcome(placed.run.name, outcome)

    async def _end_orphan(self, view: View) -> None:
        """Withdraw the run under way if its driver has been gone for the run's ``recovery_timeout``."""
        run = view.map.run
        spec = view.runs.get(run.name) if run is not None else None
        if spec is None or spec.driver is None or is_here(view, spec.driver) or not view.quiesced:
            return
        if spec.driver not in view.away:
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
        return await self._change_tables(
            lambda view: add_table(
                view, name, spec, ROOM_FOR_TABLES, creation=creation, exist_ok=exist_ok
            )
        )

    async def drop_table(self, name: str, attempt: int) -> int:
        """Take a table out of the map; return the map's serial. If it has gone that is no error.

        Raises:
            NotReady: this peer does not lead.
            Refused: a run needs the table.
        """
        return await self._change_tables(lambda view: drop_table(view, name, attempt))

    async def join(
        self, last: PeerId, newcomer: PeerId, chain_version: int, tables: Collection[str | None]
    ) -> None:
        """Let a newcomer join the chains for which it was filled: see `join`.

        Raises:
            NotReady: this peer does not lead.
        """
        await self._change_tables(
            lambda view: join(view.map, last, newcomer, chain_version, tables)
        )

    async def pass_over(
        self,
        member: PeerId,
        following: PeerId,
        serial: int,
        tables: Collection[str | None],
        *,
        images: bool,
    ) -> None:
        """Take a member out of the chains in which the one before cannot reach it: see `pass_over`.

        Raises:
            NotReady: this peer does not lead.
        """
        if images:
            here = self._here()
            self._refused = {one for one in self._refused if one[0] in here}
            self._refused |= {(following, table) for table in tables}
        await self._change_tables(
            lambda view: pass_over(
                view, member, following, serial, tables, refused=self._refused if images else None
            )
        )

    async def _change_tables(self, change: Callable[[View], ClusterMap]) -> int:
        """Write the map that ``change`` makes; return its serial."""
        if not self.leads:
            raise NotReady("this peer does not lead the cluster now: ask again")
        async with self._lock:
            try:
                view, version = await self._look()
                if view.unclaimed:
                    raise NotReady(
                        "the coordinator was wiped, and the driver of the run under way has yet to ask "
                        "for it again: ask again in a moment"
                    )
                placed = change(view)
                if placed.serial > view.map.serial:
                    await self._write(placed, version)
            except (Fenced, StoreError) as error:
                raise NotReady(f"the leader cannot write the map now: {error}") from error
            return placed.serial

    async def _look(self) -> tuple[View, int]:
        """Read all that a leader decides by; return it with the map's version in the store.

        Raises:
            Unreadable: the map cannot be read, so nothing can be decided.
        """
        document = await self._coordinator.records.map_document()
        placed, known = self._stored.read(document), self._view.map
        if document is None and not known.serial:
            placed = first_map(time.time())
        lost = placed.serial < known.serial
        runs = self._specs.parse(await self._coordinator.records.config_documents())
        ended, stale = await self._outcomes(runs)
        present = {
            info.name: Present(
                Member(name=info.name, incarnation=info.incarnation, address=info.address),
                tuple(info.roles),
                info.leaving,
            )
            for info in self._coordinator.members.current.values()
        }
        view = View(
            present,
            known if lost else placed,
            runs,
            ended,
            replicas=self._replicas,
            stale=stale,
            refused={name: why for name, why in self._specs.refused.items() if is_name(name)},
            lost=lost,
            quiesced=self._coordinator.quiesced,
            removed=self._coordinator.removals.removed,
            suspects=self._coordinator.removals.suspects,
            out=self._detector.out,
            unheard=self._detector.unheard,
        )
        now = self._clock()
        away = self._absences.look(view, now)
        for name, _ in away - self._away:
            log.warning(
                "%s is silent: its run waits for it for cluster.recovery_timeout at most", name
            )
        self._away = away
        view = replace(view, away=away, forsaken=self._absences.is_forsaken(view, now))
        if self._may_end_for_another(view):
            view = replace(view, finished=await self._has_finished(view.map))
        return view, document.version if document is not None else ABSENT

    async def _outcomes(self, runs: Mapping[str, RunSpec]) -> tuple[frozenset[str], frozenset[str]]:
        """Return the runs that have ended, and those of which an earlier attempt has.

        Reports outcomes and configurations that cannot be read.
        """
        records = self._coordinator.records
        found = await records.outcomes()
        strange = {
            name: str(value) for name, value in found.items() if isinstance(value, InvalidDocument)
        }
        faults = {f"outcomes/{name}": f"passed over: {why}" for name, why in strange.items()}
        faults |= {
            f"config/{name}": f"no run begins of it: {why}"
            for name, why in self._specs.refused.items()
        }
        records.report("the leader", faults)
        stale = frozenset(
            name
            for name, spec in runs.items()
            if isinstance(outcome := found.get(name), dict)
            and outcome.get("attempt", spec.attempt) != spec.attempt
        )
        return frozenset(found.keys() - strange.keys() - stale), stale

    def _may_end_for_another(self, view: View) -> bool:
        """Return True if a run waits, and the one under way ends for it if it has finished."""
        run, scheduler = view.map.run, view.map.scheduler()
        if run is None or scheduler is None or scheduler.id in view.out or not view.waiting:
            return False
        spec = view.runs.get(run.name)
        return spec is not None and not is_here(view, spec.driver)

    async def _has_finished(self, placed: ClusterMap) -> bool:
        """Ask the scheduler whether its run has ended."""
        scheduler = placed.scheduler()
        assert placed.run is not None
        assert scheduler is not None
        try:
            answer = await self._pool.request(
                scheduler.address, WatchRun(run=placed.run.name, after=-1), timeout=PROBE_TIMEOUT
            )
        except ParamserverError as error:
            log.debug("it is not known whether run %s has finished: %s", placed.run.name, error)
            return False
        return bool(answer.state["phase"] == "finished")

    async def _write(self, placed: ClusterMap, version: int) -> None:
        if version == ABSENT and not self._view.map.serial:
            await self._ask_for_map()
        await self._coordinator.records.put_map(self._stored.dump(placed), version)
        self.look_again()

    async def _ask_for_map(self) -> None:
        """Learn the map from the other members before the first one is written.

        A peer that has just joined may lead a cluster whose coordinator was wiped.

        Raises:
            BadVersion: a member knows a map, which this peer knows now too; or one may come back that
                does.
        """
        members = self._coordinator.members
        await self._learn_map([one for one in members.current.values() if one != members.mine])
        if self._view.map.serial:
            self.look_again()
            raise BadVersion("the coordinator had lost the map, which other peers know")
        if self._clock() < self._all_back_at:
            raise BadVersion("peers that know the coordinator's last map may come back")

    async def ask_newcomers(self) -> None:
        """Learn newer maps that members know, if this peer hosts the coordinator; until cancelled.

        The coordinator forgets the map with each restart, and a run may go on meanwhile. If no member
        brings a map soon, this peer begins one: clients of an earlier cluster see that theirs is over.
        The first map's serial is the time, and a machine's clock may go back with its restart: the
        members would follow no map of this peer then.
        """
        while True:
            known = self._view.map.serial
            here, members = self._here(), self._coordinator.members
            others = {who: one for who, one in here.items() if one != members.mine}
            new = [one for who, one in others.items() if who not in self._asked]
            answered = await self._learn_map(new)
            self._asked = self._asked & here.keys() | answered
            if self._view.map.serial != known:
                self.look_again()
            elif not known and len(answered) == len(new) and self._clock() >= self._all_back_at:
                with contextlib.suppress(StoreError):
                    await self._coordinator.records.begin_map(first_map(time.time()).dump())
            await asyncio.sleep(POLL_INTERVAL)

    def _here(self) -> dict[PeerId, MemberInfo]:
        members = self._coordinator.members.current.values()
        return {one.id: one for one in members}

    async def _learn_map(self, members: Iterable[MemberInfo]) -> set[PeerId]:
        """Learn the newest map that some members know; return those that answered."""
        answered = set()

        async def ask(member: MemberInfo) -> None:
            try:
                answer = await self._pool.request(
                    member.address, GetMap(after=0, wait=0.0), timeout=PROBE_TIMEOUT
                )
                if answer.document is not None:
                    self._view.offer(parse_map(answer.document))
                answered.add(member.id)
            except ParamserverError as error:
                log.debug("the map that %s knows is not known here: %s", member.name, error)

        await asyncio.gather(*map(ask, members))
        return answered
