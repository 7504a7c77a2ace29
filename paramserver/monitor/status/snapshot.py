"""Collects a peer's status document and its readiness from the peer's components."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Protocol

from paramserver.cluster import Coordinator
from paramserver.cluster.messages import CoordinatorDocument, GetHealth
from paramserver.monitor.events.membership import MembershipLog
from paramserver.monitor.health.assessment import degrading
from paramserver.monitor.health.monitor import HealthMonitor
from paramserver.monitor.status.document import Status, TableDocument, describe_cluster
from paramserver.monitor.status.request_meter import RequestMeter
from paramserver.monitor.status.text import summarize
from paramserver.rpc import Request, Response, Traffic, collect_handlers, handles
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

    Attributes:
        handlers: The request handlers by message type.
        coordinator: Set once the peer is connected to the coordinator.
        driver_document: In a driver process, returns the run's status as the driver knows it.
    """

    peer: StatusSource
    role: Role | None
    traffic: Traffic
    meter: RequestMeter
    replication: ReplicationCounters | None

    def __post_init__(self) -> None:
        self._started = time.monotonic()
        self.coordinator: Coordinator | None = None
        self.driver_document: Callable[[], dict[str, object]] | None = None
        self.handlers = collect_handlers(self)

    @handles(GetHealth)
    def _get_health(self, request: Request[GetHealth]) -> Response:
        reply = self.peer.health.report()
        if self.coordinator is not None:
            session = self._describe_session(self.coordinator)
            members = tuple(map(asdict, self.coordinator.members.current.values()))
            reply = replace(reply, coordinator=session, members=members)
        return Response(reply)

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

    def document(self) -> Status:
        """Return the JSON-serializable status of this peer, its cluster and the cluster's runs."""
        peer = self.peer
        coordinator = self.coordinator
        members = coordinator.members.current if coordinator is not None else {}
        status = describe_cluster(
            peer.config.cluster.name, peer.view.map, members.values(), peer.health.report()
        )
        for name, table in status["map"]["tables"].items():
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
        status["run"] = (self.driver_document or peer.runs.document)()
        between_runs = self.driver_document is None and not peer.view.map.runs
        status["last_run"] = peer.runs.last_document() if between_runs else None
        return status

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
        local = self.peer.store.tables.get(name)
        table["local_slices"] = len(local.slices) if local is not None else 0
        if local is not None:
            table["step"] = local.step
            table["applied"] = local.applied
            table["duplicate"] = local.duplicates
            table["rejected"] = local.rejected
            table["staleness"] = {"mean": local.staleness.mean, "max": local.staleness.max}
            table["stopped"] = str(local.stopped) if local.stopped is not None else None
