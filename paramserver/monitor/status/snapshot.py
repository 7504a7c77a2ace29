"""Collects a peer's status document and its readiness from the peer's components."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Protocol

from paramserver.cluster import RunEntry
from paramserver.cluster.messages import CoordinatorDocument, GetHealth
from paramserver.coordination import Coordinator
from paramserver.monitor.events.membership import MembershipLog
from paramserver.monitor.health.assessment import degrading
from paramserver.monitor.health.monitor import HealthMonitor
from paramserver.monitor.status.document import (
    Status,
    TableDocument,
    describe_cluster,
    describe_ending,
)
from paramserver.monitor.status.messages import GetLastRun, GetLocalStatus, LastRun, LocalStatus
from paramserver.monitor.status.overview import Ending, RunFacts, summarize_run
from paramserver.monitor.status.request_meter import RequestMeter
from paramserver.monitor.status.survey import Answers, PeerSurvey
from paramserver.monitor.status.text import summarize
from paramserver.rpc import ConnectionPool, Request, Response, Traffic, collect_handlers, handles
from paramserver.scheduler import EndedRun
from paramserver.shard import SliceStore
from paramserver.training import PeerContext, Role

if TYPE_CHECKING:
    from paramserver.shard import ReplicationCounters

log = logging.getLogger(__name__)

SUMMARY_INTERVAL = 60.0
"""Seconds between two lines in the log about the cluster's health, runs and checkpoints."""


class StatusSource(PeerContext, Protocol):
    """The parts of a peer that its status describes; ``address`` is empty until it listens."""

    address: str
    join: str | None
    store: SliceStore
    health: HealthMonitor
    membership: MembershipLog


@dataclass(eq=False, repr=False)
class StatusBuilder:
    """Builds the status document and the readiness state of a peer.

    Args:
        peer: The peer.
        role: Its worker role, which names the device; None if it is not a worker.
        traffic: Counts the frames and bytes that the peer exchanges with other processes.
        meter: Times the requests that the peer serves.
        replication: The peer's replication counters; None if it is not a shard.
        pool: Connections for the `PeerSurvey`.

    Attributes:
        handlers: The request handlers by message type.
        coordinator: Set once the peer is connected to the coordinator.
        driven_run: In a driver process, returns what the driver knows about its run.
    """

    peer: StatusSource
    role: Role | None
    traffic: Traffic
    meter: RequestMeter
    replication: ReplicationCounters | None
    pool: ConnectionPool

    def __post_init__(self) -> None:
        self._started = time.monotonic()
        self.coordinator: Coordinator | None = None
        self.driven_run: Callable[[], RunFacts] | None = None
        self._survey = PeerSurvey(self.peer.me, self.pool)
        self.handlers = collect_handlers(self)

    @handles(GetHealth)
    def _get_health(self, request: Request[GetHealth]) -> Response:
        reply = self.peer.health.report()
        if self.coordinator is not None:
            session = self._describe_session(self.coordinator)
            members = tuple(map(asdict, self.coordinator.members.current.values()))
            reply = replace(reply, coordinator=session, members=members)
        return Response(reply)

    @handles(GetLocalStatus)
    def _get_local_status(self, request: Request[GetLocalStatus]) -> Response:
        ended = self.peer.runs.ended
        is_asked = ended is not None and ended.entry.name == request.message.last_run
        return Response(
            LocalStatus(self._updates(), ended.document if ended and is_asked else None)
        )

    @handles(GetLastRun)
    async def _get_last_run(self, _request: Request[GetLastRun]) -> Response:
        status = await self.gather()
        overview = status["overview"] if status["run"] is None and not status["runs"] else None
        return Response(LastRun(status["last_run"], overview))

    def ready(self) -> tuple[str, str]:
        """Return "ok", "degraded" or "not ready", and the reason."""
        if self.coordinator is None:
            return "not ready", "starting"
        problems = degrading(self.peer.health.problems())
        if not problems:
            return "ok", "ok"
        others = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        return "degraded", problems[0]["message"] + others

    async def log_summaries(self) -> None:
        """Log the health, runs and checkpoints periodically, unless there is nothing to say."""
        while True:
            await asyncio.sleep(SUMMARY_INTERVAL)
            lines = summarize(self.document())
            # Each problem was logged in full when it began.
            kinds = dict.fromkeys(one["kind"] for one in degrading(self.peer.health.problems()))
            if kinds:
                log.warning("%s", "; ".join([f"still degraded: {', '.join(kinds)}", *lines]))
            elif lines:
                log.info("%s", "; ".join(["healthy", *lines]))

    async def gather(self) -> Status:
        """Return the whole status document, with what only other peers know."""
        peer = self.peer
        if self.driven_run is not None and (run := self.driven_run()).is_over:
            return describe_ending(peer.config.cluster.name, run)
        return self.document(await self._survey.ask(peer.view.map, peer.runs.ended))

    def document(self, answers: Answers | None = None) -> Status:
        """Return the status document from what this peer knows, and from others' ``answers``."""
        answers = answers or Answers()
        peer = self.peer
        coordinator = self.coordinator
        members = coordinator.members.current.values() if coordinator is not None else ()
        runs, shown = self._describe_runs(answers)
        health = peer.health.report()
        status = describe_cluster(
            peer.config.cluster.name, peer.view.map, members, health, runs.values(), shown
        )
        updates = self._updates(), answers.updates
        for name, table in status["map"]["tables"].items():
            table["updates"] = max((one[name] for one in updates if name in one), default=None)
            self._add_local_slices(name, table)
        own = coordinator.members.own_info if coordinator is not None else None
        draining = own is not None and own.leaving
        holders = (member.id for chain in peer.view.map.chains for member in chain.members)
        status["peer"] = {
            "name": peer.me.name,
            "incarnation": peer.me.incarnation,
            "roles": list(peer.roles),
            "address": peer.address,
            "device": self.role.device if self.role is not None else None,
            "uptime": time.monotonic() - self._started,
            "pid": os.getpid(),
            "sent": {"frames": self.traffic.frames, "bytes": self.traffic.bytes},
            "received": {"bytes": self.traffic.received},
            "pulls": self.meter.pulls,
            "requests": self.meter.describe(),
            "draining": draining,
            "drained": draining and peer.me not in holders,
            "replication": asdict(self.replication) if self.replication is not None else {},
        }
        if coordinator is None:
            status["health"]["state"] = "not ready"
        else:
            status["coordinator"] = self._describe_session(coordinator)
        status["events"] = list(peer.membership.events)
        if shown is None and peer.runs.ended is not None:
            last = _describe_ended(peer.runs.ended, answers)
            status["last_run"] = last.current_document()
            status["overview"] = summarize_run(last)
        return status

    def _describe_runs(self, answers: Answers) -> tuple[dict[str, RunFacts], RunFacts | None]:
        """Return the facts of each active run, and those of the run that the page shows."""
        peer = self.peer
        runs = {name: self._describe_run(run, answers) for name, run in peer.view.map.runs.items()}
        if self.driven_run is None:
            default = peer.view.map.default_run
            served = next(filter(peer.runs.is_primary, runs), None)
            return runs, runs[served or default.name] if default is not None else None
        own = self.driven_run()
        if (seen := runs.get(own.name)) is not None and not own.is_over:
            # The scheduler tells the driver only of progress, so the driver's copy may be old.
            document = seen.document or own.document
            own = runs[own.name] = replace(own, document=document, unreachable=seen.unreachable)
        return runs, own

    def _describe_run(self, run: RunEntry, answers: Answers) -> RunFacts:
        document = self.peer.runs.document(run.name)
        if document is None and run.name in answers.runs:
            document, _ = answers.runs[run.name]
        if document is None or document["attempt"] != run.attempt:
            scheduler = self.peer.view.map.scheduler_chain(run.name).members[0].name
            return RunFacts(run.name, unreachable=f"its scheduler on {scheduler} does not answer")
        facts = RunFacts(run.name, document)
        return facts.without_error() if run.script else facts

    def _updates(self) -> dict[str, int]:
        """Return the most updates that any of this peer's primary slices has had, by table."""
        return {
            name: max((one.n for one in table.slices.values()), default=0)
            for name, table in self.peer.store.tables.items()
        }

    def _describe_session(self, coordinator: Coordinator) -> CoordinatorDocument:
        leader = coordinator.leader()
        peer = self.peer
        uses_zookeeper = peer.join is None and peer.config.cluster.zookeeper.address is not None
        return {
            "kind": "zookeeper" if uses_zookeeper else "embedded",
            "host": coordinator.host,
            "hosted_by": None if uses_zookeeper or peer.join else peer.me.name,
            "state": coordinator.state,
            "session": f"{coordinator.session.id:x}",
            "lag": coordinator.session.lag,
            "leader": leader.name if leader is not None else None,
            "term": [leader.term.generation, leader.term.czxid] if leader is not None else None,
            "is_leader": coordinator.election.leads,
            "faults": coordinator.faults,
        }

    def _add_local_slices(self, name: str, table: TableDocument) -> None:
        if (local := self.peer.store.tables.get(name)) is not None:
            table["local_slices"] = len(local.slices)
            table["step"] = local.step
            table["applied"] = local.applied
            table["duplicate"] = local.duplicates
            table["rejected"] = local.rejected
            table["staleness"] = {"mean": local.staleness.mean, "max": local.staleness.max}
            table["stopped"] = str(local.stopped) if local.stopped is not None else None


def _describe_ended(ended: EndedRun, answers: Answers) -> RunFacts:
    """Return the facts of a run that has left the cluster map."""
    document = ended.document or answers.last_run
    if document is not None and not ended.is_described_by(document):
        document = None
    if document is not None and document["phase"] == "finished":
        ending = Ending(document["status"], ended.time, document["error"])
        facts = RunFacts(ended.entry.name, document, ending=ending)
        return facts.without_error() if ended.entry.script else facts
    # Without a status, the driver may as well have left because the run was complete.
    error = None
    if document is not None and ended.is_orphan:
        error = "its driver was gone; resume it from its last checkpoint"
        if document["checkpoint"]["directory"] is None:
            error = "its driver was gone; it has saved no checkpoint since its start or resume"
    return RunFacts(ended.entry.name, document, ending=Ending("ended", ended.time, error))
