"""A peer's status document and readiness; `paramserver.monitor.status` describes the keys."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict

from paramserver.base.identity import PeerId
from paramserver.cluster.coordination.coordinator import Coordinator
from paramserver.cluster.listing import list_active, list_queued
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.cluster.row_usage import describe_rows
from paramserver.monitor.health.monitor import HealthMonitor
from paramserver.monitor.status.summary import summarize
from paramserver.rpc.network import Traffic
from paramserver.scheduler.host import SchedulerHost
from paramserver.shard.replication.replicator import ReplicationCounters
from paramserver.shard.store import SliceStore
from paramserver.training.context import Role

log = logging.getLogger(__name__)

VERSION = 3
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

    def document(self) -> dict[str, object]:
        """Return the status document."""
        cluster_map = self._view.map
        run_document = self.driver_document or self._runs.document
        members = self.coordinator.members.current if self.coordinator is not None else {}
        between_runs = self.driver_document is None and not cluster_map.runs
        return {
            "version": VERSION,
            "time": time.time(),
            "cluster": self._cluster,
            "peer": {
                "name": self._me.name,
                "incarnation": self._me.incarnation,
                "roles": list(self._roles),
                "address": self.address,
                "device": self._role.device if self._role is not None else None,
                "uptime": time.monotonic() - self._started,
                "pid": os.getpid(),
                "sent": {"frames": self._traffic.frames, "bytes": self._traffic.bytes},
                "replication": None if self._replication is None else asdict(self._replication),
            },
            "health": self._health_document(),
            "coordinator": self._coordinator_document(),
            "members": self.coordinator.members_document() if self.coordinator is not None else {},
            "map": {"revision": cluster_map.revision, "tables": self._tables(cluster_map)},
            "shard_memory": {
                name: {"used": report["used"], "limit": report["limit"]}
                for name, report in self._health.rows().items()
            },
            "run": run_document(),
            "last_run": self._runs.last_document() if between_runs else None,
            "runs": list_active(cluster_map, members.values()),
            "queue": list_queued(cluster_map),
        }

    def _health_document(self) -> dict[str, object]:
        now = time.time()
        return {
            "state": self.ready()[0],
            "problems": self._health.problems(),
            "checkpoints": {
                run: {"age": max(now - checkpoint["time"], 0.0), "saved": checkpoint["saved"]}
                for run, checkpoint in self._health.checkpoints().items()
            },
        }

    def _coordinator_document(self) -> dict[str, object] | None:
        coordinator = self.coordinator
        if coordinator is None:
            return None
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

    def _tables(self, cluster_map: ClusterMap) -> dict[str, object]:
        tables: dict[str, object] = {}
        for name, entry in cluster_map.tables.items():
            local = self._store.tables.get(name)
            table: dict[str, object] = {
                "size": entry.spec.size,
                "slices": entry.slices,
                "replicas": min(len(chain.members) for chain in cluster_map.chains_of(name)),
                "target_replicas": entry.replicas,
                "local_slices": 0,
                "checkpoint_age": entry.storage.age(time.time()) if entry.storage else None,
                "rows": describe_rows(cluster_map, name, self._health.rows()),
            }
            if local is not None:
                table |= {
                    "local_slices": len(local.slices),
                    "step": local.step,
                    "applied": local.applied,
                    "duplicate": local.duplicates,
                    "rejected": local.rejected,
                    "staleness": {"mean": local.staleness.mean, "max": local.staleness.max},
                    "stopped": str(local.stopped) if local.stopped is not None else None,
                }
            tables[name] = table
        return tables
