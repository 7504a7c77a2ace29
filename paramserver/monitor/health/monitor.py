"""A peer's part in monitoring the cluster's health.

Each peer reports what only it knows in its replies to the leader's probes. The leader assesses the
cluster (see `paramserver.monitor.health.assessment`) and writes the result to the coordinator when it
changes. That document also has the sizes of sparse tables. These change all the time, so a change in
them alone is written less often. Every peer watches that document, so even a peer that nobody can
connect to learns of its problem.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import paramserver.cluster
from paramserver.base import (
    NEW_LEADER_HEALTH_DELAY,
    POLL_INTERVAL,
    PROBLEM_GRACE,
    ROW_REPORT_INTERVAL,
    Clock,
    PeerId,
)
from paramserver.cluster import MapView
from paramserver.cluster.messages import (
    GetHealthReply,
    LinkUsage,
    PeerHealth,
    PrimaryRows,
    Problem,
    ProblemKind,
    RunCheckpoint,
    ShardRows,
)
from paramserver.config import parse_strict
from paramserver.coordination import Coordinator, MemberInfo
from paramserver.errors import InvalidDocument, ParamserverError
from paramserver.monitor.health.assessment import (
    Evidence,
    HealthReport,
    HealthTracker,
    condition_of,
    merge_problems,
    worker_problems,
)
from paramserver.monitor.health.row_usage import estimate_row_bytes, have_same_slices, limit_reports
from paramserver.scheduler import SchedulerHost, checkpoint_age
from paramserver.shard import SliceStore

log = logging.getLogger(__name__)

LOGGED_ELSEWHERE = ("coordinator_disconnected", "invalid_document", "no_workers", "no_progress")


@dataclass(eq=False, repr=False)
class HealthMonitor:
    """Collects the cluster's problems for status reports, and logs when each begins and ends.

    Args:
        me: This peer.
        view: The cluster map.
        store: This peer's slices.
        runs: The schedulers that this peer serves.
        unreachable: Returns the addresses that this peer keeps failing to connect to.
        link: Returns the figures of this host's link, if this peer measures it.
        clock: Returns monotonic seconds.
        accepts_few_shards: See `PeerHealth`.
        replicas: See `PeerHealth`.

    Attributes:
        sources: Functions that each return the current problems of one component of this peer.
        own: This peer's report to the leader, refreshed every `POLL_INTERVAL` seconds.
    """

    me: PeerId
    view: MapView
    store: SliceStore
    runs: SchedulerHost
    unreachable: Callable[[], list[str]]
    link: Callable[[], LinkUsage | None]
    clock: Clock
    accepts_few_shards: bool
    replicas: int | None

    def __post_init__(self) -> None:
        self._coordinator: Coordinator | None = None
        self._published = HealthReport()
        self._checkpoints: dict[tuple[str, int, int], RunCheckpoint] = {}
        self._leaderless_since: float | None = None
        self._logged: list[Problem] = []
        self.sources: list[Callable[[], list[Problem]]] = []
        self.own = PeerHealth([], [], {}, self.accepts_few_shards)

    def report(self) -> GetHealthReply:
        """Return all that this peer knows about the cluster's health."""
        return GetHealthReply(self.problems(), self.checkpoints(), self._published.rows)

    def problems(self) -> list[Problem]:
        """Return the cluster's known problems, with the most serious first.

        They combine this peer's own observations with the report that the leader has published.
        """
        local = [*self._coordination_problems(), *self._stopped_tables(), *self.own.problems]
        return merge_problems(local, self._published.problems)

    def checkpoints(self) -> dict[str, RunCheckpoint]:
        """Return the latest known checkpoint of each active run, by the run's name."""
        return self._merge_checkpoints(self.view.map.runs, [self.own])

    def row_bytes(self) -> dict[str, int]:
        """Return the estimated memory of one replica of each table's rows, by the table's name."""
        return estimate_row_bytes(self.view.map, self._published.rows)

    def _merge_checkpoints(
        self, runs: Iterable[str], reports: Iterable[PeerHealth]
    ) -> dict[str, RunCheckpoint]:
        """Return the published checkpoints of ``runs``, updated by the peers' ``reports``."""
        known = dict(self._published.checkpoints)
        for report in reports:
            known |= report.checkpoints
        return {name: known[name] for name in runs if name in known}

    def _coordination_problems(self) -> list[Problem]:
        coordinator = self._coordinator
        if coordinator is None:
            return []
        own = coordinator.members.own_info
        if coordinator.refusal is not None and own is not None:
            return [_refused(own, coordinator.refusal)]
        if coordinator.state != "connected":
            text = f"the coordinator is {coordinator.state}: using the last known cluster map"
            return [_problem("coordinator_disconnected", text)]
        faults = coordinator.faults
        problems = [
            _problem("invalid_document", f"{path}: {faults[path]}")
            for path in sorted(faults, key=lambda path: not path.endswith("/map"))
        ]
        problems += [_refused(peer, peer.refusal) for peer in coordinator.members.refused]
        since = self._leaderless_since
        if since is not None and self.clock() - since >= PROBLEM_GRACE:
            text = "the cluster has no leader: failures are not repaired, and no run can start"
            problems.append(_problem("no_leader", text))
        return problems

    def _stopped_tables(self) -> list[Problem]:
        tables = self.store.tables.values()
        return [_problem("table_stopped", str(t.stopped)) for t in tables if t.stopped is not None]

    async def run(self, coordinator: Coordinator) -> None:
        """Follow the leader's report, refresh this peer's own, and log changes, until cancelled."""
        self._coordinator = coordinator
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow(coordinator))
                await self._refresh_forever(coordinator)
        finally:
            self._coordinator = None  # a peer that stops closes its session, which is no problem

    async def _refresh_forever(self, coordinator: Coordinator) -> None:
        started = self.clock()
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            self._refresh(coordinator)
            me = coordinator.members.own_info
            # At first, the leader's report may still be about this peer's previous incarnation.
            is_named = any(self.me.name in one["peers"] for one in self._published.problems)
            if not is_named or self.clock() - started >= PROBLEM_GRACE:
                self._log_changes(driver=me is not None and me.driver)

    async def _follow(self, coordinator: Coordinator) -> None:
        async for document in coordinator.records.watch_health():
            try:
                self._published = parse_strict(HealthReport, document.value if document else {})
            except InvalidDocument as error:
                log.debug("ignoring the health report: %s", error)
                self._published = HealthReport()

    def _refresh(self, coordinator: Coordinator) -> None:
        problems = self._stopped_tables()
        previous = self._checkpoints
        self._checkpoints = {}
        problems += [problem for source in self.sources for problem in source()]
        for run in self.runs.served_documents():
            problems += stall_problems(run["run"], run["stalls"])
            problems += worker_problems(run, self.view.map)
            key = run["run"], run["attempt"], run["checkpoint"]["number"]
            directory = run["checkpoint"]["directory"]
            error = run["checkpoint"]["error"]
            # Computed once per checkpoint, so that the report changes only when there is news.
            self._checkpoints[key] = previous.get(key) or RunCheckpoint(
                time=time.time() - checkpoint_age(run), saved=directory is not None
            )
            if error is not None:
                text = f"run {run['run']}: its last checkpoint failed: {error}"
                problems.append(_problem("checkpoint_failed", text))
            if run["crash_risk"] is not None:
                problems.append(_problem("lone_host", f"run {run['run']}: {run['crash_risk']}"))
        checkpoints = {key[0]: checkpoint for key, checkpoint in self._checkpoints.items()}
        self.own = PeerHealth(
            self.unreachable(),
            merge_problems(problems),
            checkpoints,
            self.accepts_few_shards,
            self._own_rows(),
            self.link(),
            self.replicas,
        )
        has_candidate = any(not member.driver for member in coordinator.members.current.values())
        expects_leader = has_candidate and coordinator.state == "connected"
        if not expects_leader or coordinator.leader() is not None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self.clock()

    def _own_rows(self) -> ShardRows | None:
        memory = self.store.memory
        cluster_map = self.view.map
        if not any(
            member.id == self.me
            for name, entry in cluster_map.tables.items()
            if entry.spec.rows
            for member in cluster_map.replicas_of(name)
        ):
            return None
        tables = {}
        for name, table in self.store.tables.items():
            if held := [one.rows for one in table.slices.values() if one.rows is not None]:
                tables[name] = PrimaryRows(
                    slices=len(held),
                    rows=[*map(sum, zip(*(one.counts for one in held), strict=True))],
                    bytes=[*map(sum, zip(*(one.table_bytes for one in held), strict=True))],
                )
        return ShardRows(used=memory.used, limit=int(memory.limit), tables=tables)

    def _log_changes(self, *, driver: bool) -> None:
        """Log the problems that are new and those that have been resolved.

        A driver logs only the problems that a particular peer causes, to keep its terminal quiet.
        """
        shown = {problem["kind"] for problem in self._logged}
        problems = [
            problem
            for problem in self.problems()
            if problem["kind"] not in LOGGED_ELSEWHERE
            and (not driver or problem["peers"] or problem["kind"] in shown)
        ]
        for problem in problems:
            if not any(_continues(problem, earlier) for earlier in self._logged):
                log.warning("%s", problem["message"])
        # A problem whose cause or extent has changed is not resolved.
        remaining = {condition_of(problem["kind"]) for problem in problems}
        for problem in self._logged:
            if condition_of(problem["kind"]) not in remaining:
                log.info("resolved: %s", _headline(problem))
        self._logged = problems

    async def publish(
        self,
        coordinator: Coordinator,
        leader: paramserver.cluster.Leader,
        detector: paramserver.cluster.FailureDetector,
    ) -> None:
        """Publish the cluster's health report in the coordinator while this peer is the leader.

        The method keeps the report up to date until it is cancelled.
        """
        tracker = HealthTracker()
        elected = self.clock()
        rows_due = elected
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            view = leader.last_view
            now = self.clock()
            if view is None or not leader.leads:
                tracker = HealthTracker()
                elected = now
                continue
            reports = {peer.name: reply.health for peer, reply in detector.replies.items()}
            reports[self.me.name] = self.own
            evidence = Evidence(
                view, self.me.name, reports, detector.unresponsive, leader.snapshot_rejects
            )
            problems = tracker.assess(evidence, now)
            if not problems and now - elected < detector.failure_timeout + NEW_LEADER_HEALTH_DELAY:
                problems = self._published.problems  # too early to tell that they are resolved
            checkpoints = self._merge_checkpoints(view.map.runs, evidence.reports.values())
            rows = limit_reports({name: one.rows for name, one in reports.items() if one.rows})
            if now < rows_due and have_same_slices(rows, self._published.rows):
                rows = self._published.rows
            elif rows != self._published.rows:
                rows_due = now + ROW_REPORT_INTERVAL
            assessed = HealthReport(problems=problems, checkpoints=checkpoints, rows=rows)
            try:
                if assessed != self._published:
                    await coordinator.records.put_health(assessed.model_dump())
            except ParamserverError as error:
                log.debug("cannot write the health report, will retry: %s", error)


def stall_problems(run: str, stalls: Iterable[str]) -> list[Problem]:
    """Return a problem for each of a run's ``stalls``, which are results of `Stall.describe`."""
    return [_problem("no_progress", f"run {run} is waiting for {stall}") for stall in stalls]


def _headline(problem: Problem) -> str:
    """Return a problem's message without its cause and its remedy."""
    return re.split(", because |; ", problem["message"])[0]


def _continues(problem: Problem, earlier: Problem) -> bool:
    """Return True if a problem is an earlier one, and blames no further peer.

    Its cause may be worded differently, as when a new shard has begun to copy a missing replica.
    """
    return _headline(problem) == _headline(earlier) and {*problem["peers"]} <= {*earlier["peers"]}


def _refused(peer: MemberInfo, reason: str | None) -> Problem:
    text = f"peer {peer.name} at {peer.address} is refused, because {reason}"
    return Problem(kind="peer_refused", message=text, peers=[peer.name])


def _problem(kind: ProblemKind, message: str) -> Problem:
    return Problem(kind=kind, message=message, peers=[])
