"""The status document of one peer, and whether the peer is ready; `paramserver.status` has its keys."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence

from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_view import MapView
from paramserver.coordination.coordinator import Coordinator
from paramserver.peer.role import Role
from paramserver.scheduler.host import SchedulerHost
from paramserver.shard.store import SliceStore

VERSION = 2


class PeerStatus:
    """What people see of a peer.

    ``cluster`` is the cluster's name. ``coordinator_kind`` is "embedded" or "zookeeper". The peer
    sets ``address`` and ``coordinator`` once it has them. A process that drives a run sets
    ``driver_document``, which returns the run's status as the driver knows it.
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
    ) -> None:
        self._cluster = cluster
        self._me = me
        self._roles = roles
        self._role = role
        self._coordinator_kind = coordinator_kind
        self._view = view
        self._store = store
        self._runs = runs
        self._began = time.monotonic()
        self.address = ""
        self.coordinator: Coordinator | None = None
        self.driver_document: Callable[[], dict[str, object]] | None = None

    def __repr__(self) -> str:
        return f"<PeerStatus of {self._me}: {': '.join(self.ready())}>"

    def ready(self) -> tuple[str, str]:
        """Return "ok", "degraded" or "not ready", and why."""
        if self.coordinator is None:
            return "not ready", "starting"
        state = self.coordinator.state
        if state != "connected":
            return "degraded", f"the coordinator is {state}: going on under the last map"
        faults = self.coordinator.faults
        if faults:
            worst = min(faults, key=lambda path: not path.endswith("/map"))
            others = f" (and {len(faults) - 1} more: see /status)" if len(faults) > 1 else ""
            return "degraded", f"{worst}: {faults[worst]}{others}"
        for table in self._store.tables.values():
            if table.stopped is not None:
                return "degraded", str(table.stopped)
        return "ok", "ok"

    def document(self) -> dict[str, object]:
        """Return the status document."""
        placed = self._view.map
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
                "uptime": time.monotonic() - self._began,
                "pid": os.getpid(),
            },
            "coordinator": self._coordinator_document(),
            "members": self.coordinator.members_document() if self.coordinator is not None else {},
            "map": {"serial": placed.serial, "tables": self._tables(placed)},
            "run": self.driver_document()
            if self.driver_document is not None
            else self._runs.document(),
            "last_run": self._runs.last_document() if self.driver_document is None else None,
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

    def _tables(self, placed: ClusterMap) -> dict[str, object]:
        tables: dict[str, object] = {}
        for name, entry in placed.tables.items():
            held = self._store.tables.get(name)
            table: dict[str, object] = {
                "size": entry.spec.size,
                "slices": entry.slices,
                "copies": min(len(chain.members) for chain in placed.chains_of(name)),
                "target_replicas": entry.replicas,
                "held": 0,
            }
            if held is not None:
                table |= {
                    "held": len(held.slices),
                    "step": held.step,
                    "applied": held.applied,
                    "repeated": held.duplicates,
                    "refused": held.rejected,
                    "staleness": {"mean": held.staleness.mean, "max": held.staleness.max},
                    "stopped": str(held.stopped) if held.stopped is not None else None,
                }
            tables[name] = table
        return tables
