"""Collects a peer's status document and its readiness from the peer's components."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict

from paramserver.base.identity import PeerId
from paramserver.cluster.coordination.coordinator import Coordinator
from paramserver.cluster.map_view import MapView
from paramserver.monitor.health.monitor import HealthMonitor
from paramserver.monitor.status.document import (
    CoordinatorDocument,
    Status,
    TableDocument,
    describe_cluster,
)
from paramserver.monitor.status.text import summarize
from paramserver.rpc.network import Traffic
from paramserver.scheduler.host import SchedulerHost
from paramserver.shard.replication.replicator import ReplicationCounters
from paramserver.shard.store import SliceStore
from paramserver.training.context import Role

log = logging.getLogger(__name__)

SUMMARY_INTERVAL = 60.0
"""Seconds between two lines in the log about the cluster's health, runs and checkpoints."""


class StatusBuilder:
    """Builds the status document and the readiness state of a peer.

    Args:
        cluster: Name of the cluster.
        me: Identity of this peer.
        roles: Names of this peer's roles.
        role: The worker role, which names the device; None if this peer is not a worker.
        coordinator_kind: "embedded" or "zookeeper".
        view: This peer's view of the cluster map.
        store: This peer's slices.
        runs: The host of the scheduler.
        health: Knows the cluster's problems.
        traffic: What this peer has sent to others.
        replication: Its share in the replication of slices; None if it is not a shard.

    Attributes:
        address: The peer's address; set once it listens.
        coordinator: Set once the peer is connected to the coordinator.
        driver_document: In a driver process, returns the run's status as the driver knows it.
    """

    def __init__(
        self,
        cluster: str,
        me: PeerId,
        roles: Sequence[str],
        role: Role | None,
        coordinator_kind: str,
        view: MapView,
        store: SliceStore,
        runs: SchedulerHost,
        health: HealthMonitor,
        traffic: Traffic,
        replication: ReplicationCounters | None,
    ) -> None:
        self._traffic, self._replication = traffic, replication
        self._cluster = cluster
        self._me = me
        self._roles = roles
        self._role = role
        self._coordinator_kind = coordinator_kind
        self._view = view
        self._store = store
        self._runs = runs
        self._health = health
        self._started = time.monotonic()
        self.address = ""
        self.coordinator: Coordinator | None = None
        self.driver_document: Callable[[], dict[str, object]] | None = None

    def ready(self) -> tuple[str, str]:
        """Return "ok", "degraded" or "not ready", and the reason."""
        if self.coordinator is None:
            return "not ready", "starting"
        problems = self._health.problems()
        if not problems:
            return "ok", "ok"
        others = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        return "degraded", problems[0]["message"] + others

    async def log_summaries(self) -> None:
        """Log the health, runs and checkpoints periodically, unless there is nothing to say."""
        while True:
            await asyncio.sleep(SUMMARY_INTERVAL)
            (state, reason), lines = self.ready(), summarize(self.document())
            if state != "ok":
                log.warning("%s", "; ".join([f"{state}: {reason}", *lines]))
            elif lines:
                log.info("%s", "; ".join(["healthy", *lines]))

    def document(self) -> Status:
        """Return the status document."""
        cluster_map, coordinator = self._view.map, self.coordinator
        members = coordinator.members.current if coordinator is not None else {}
        status = describe_cluster(
            self._cluster, cluster_map, members.values(), self._health.report()
        )
        for name, table in status["map"]["tables"].items():
            self._add_local_slices(name, table)
        status["peer"] = {
            "name": self._me.name,
            "incarnation": self._me.incarnation,
            "roles": list(self._roles),
            "address": self.address,
            "device": self._role.device if self._role is not None else None,
            "uptime": time.monotonic() - self._started,
            "pid": os.getpid(),
            "sent": asdict(self._traffic),
            "replication": asdict(self._replication) if self._replication is not None else {},
        }
        if coordinator is None:
            status["health"]["state"] = "not ready"
        else:
            status["coordinator"] = self._describe_session(coordinator)
        status["run"] = (self.driver_document or self._runs.document)()
        between_runs = self.driver_document is None and not cluster_map.runs
        status["last_run"] = self._runs.last_document() if between_runs else None
        return status

    def _describe_session(self, coordinator: Coordinator) -> CoordinatorDocument:
        leader = coordinator.leader()
        return {
            "kind": self._coordinator_kind,
            "host": coordinator.host,
            "state": coordinator.state,
            "session": f"{coordinator.session.id:x}",
            "lag": coordinator.session.lag,
            "leader": leader.name if leader is not None else None,
            "term": [leader.term.generation, leader.term.czxid] if leader is not None else None,
            "is_leader": coordinator.election.leads,
            "faults": coordinator.faults,
        }

    def _add_local_slices(self, name: str, table: TableDocument) -> None:
        local = self._store.tables.get(name)
        table["local_slices"] = len(local.slices) if local is not None else 0
        if local is not None:
            table["step"] = local.step
            table["applied"] = local.applied
            table["duplicate"] = local.duplicates
            table["rejected"] = local.rejected
            table["staleness"] = {"mean": local.staleness.mean, "max": local.staleness.max}
            table["stopped"] = str(local.stopped) if local.stopped is not None else None
