"""The shard as a service: it follows the cluster map, and combines the request handlers."""

from __future__ import annotations

from functools import partial

from paramserver.base import PeerId
from paramserver.cluster import ClusterMap, ReplicaRole, changed_tables, positions_of, table_bytes
from paramserver.config import shadow_bytes
from paramserver.errors import (
    OutOfMemory,
)
from paramserver.rpc import (
    Handler,
    collect_handlers,
)
from paramserver.shard.applier import Applier
from paramserver.shard.compression.departures import Departures
from paramserver.shard.dense.sums import Staging
from paramserver.shard.dense.transaction import StepTransaction, is_alone_at
from paramserver.shard.handlers.control import ControlHandlers
from paramserver.shard.handlers.pulls import PullHandlers
from paramserver.shard.handlers.pushes import PushHandlers
from paramserver.shard.handlers.steps import StepHandlers
from paramserver.shard.handlers.versions import VersionHandlers
from paramserver.shard.messages import (
    SliceRef,
)
from paramserver.shard.slice import DEMOTED
from paramserver.shard.store import SliceStore
from paramserver_kernels.optimizer import state_count


class Shard:
    """Serves the slices of which this peer is the primary.

    Args:
        me: This peer.
        applier: Executes updates.
        store: The tables and slices.
        wait: Long-poll timeout in seconds: how long a request may wait for a condition.
    """

    def __init__(self, me: PeerId, applier: Applier, store: SliceStore, *, wait: float) -> None:
        self._me = me
        self._applier = applier
        self._store = store
        self._departures = Departures(applier, store)
        store.on_shadows = self._departures.watch
        self._map = ClusterMap()
        self._dense_bytes: dict[str, int] = {}  # by table
        self._pulls = PullHandlers(me, applier, store, wait=wait)
        others = StepHandlers, PushHandlers, VersionHandlers, ControlHandlers
        self._groups = [self._pulls, *(group(me, applier, store, wait=wait) for group in others)]

    def __repr__(self) -> str:
        return f"<Shard {self._me}: {self._store!r}>"

    @property
    def handlers(self) -> dict[type, Handler]:
        """This service's request handlers by message type."""
        handlers: dict[type, Handler] = {}
        for group in (*self._groups, self._store.layouts, self._departures):
            handlers |= collect_handlers(group)
        return handlers

    def apply_map(self, cluster_map: ClusterMap) -> None:
        """Serve exactly the slices whose primary is this peer in ``cluster_map``.

        A slice that is being handed off is kept until the new primary's snapshot replaces it, so
        that this peer can serve it again if the new primary fails first.
        """
        changed = changed_tables(self._map, cluster_map)
        self._map = cluster_map
        self._store.layouts.apply_map(cluster_map)
        own = {member.host for member in cluster_map.members if member.id == self._me}
        has_neighbors = sum(member.host in own for member in cluster_map.members) > 1
        for name in changed:
            if name in cluster_map.tables:
                self._apply_entry(cluster_map, name, has_neighbors=has_neighbors)
            else:
                self._store.drop(name)
                self._store.staging.pop(name, None)
                self._dense_bytes.pop(name, None)
        self._store.memory.dense = sum(self._dense_bytes.values())
        self._pulls.release_lost_holds()
        self._applier.published.notify()

    def _apply_entry(self, cluster_map: ClusterMap, name: str, *, has_neighbors: bool) -> None:
        """Serve this peer's slices of one table, and account for their memory."""
        entry = cluster_map.tables[name]
        positions = positions_of(cluster_map, name, self._me)
        assigned = [i for i, position in positions.items() if position.role is ReplicaRole.PRIMARY]
        refs = [SliceRef(i, entry.chain_versions[i]) for i in assigned]
        table = self._store.tables.get(name)
        if table is not None and table.attempt == entry.attempt:
            refs += [
                SliceRef(i, DEMOTED)
                for i, position in positions.items()
                if position.awaits_handoff and i in table.slices
            ]
        if refs:
            table = self._store.assign(name, entry.spec, entry.attempt, refs)
            table.in_transition = any(c.in_transition for c in cluster_map.chains_of(name))
            table.replicas_here = len(positions)
            is_shareable = entry.spec.has_dense_steps or entry.spec.is_versioned
            table.buffers.shared = has_neighbors and is_shareable
            if table.buffers.shared:  # the optimizer state is replaced in each step too
                table.buffers.capacity = (2 + state_count(table.optimizer.name)) * len(refs)
            table.restoring = entry.storage is not None and entry.storage.restoring is not None
        else:
            self._store.drop(name)
        kept = self._store.staging.pop(name, None)
        if entry.spec.has_dense_steps:
            if kept is None or kept.attempt != entry.attempt:
                kept = Staging(entry)
            self._store.staging[name] = kept
        size = table_bytes(entry.spec, entry.replicas) * len(positions) // entry.slices
        if cluster_map.run_of(name) is not None:
            size += shadow_bytes(entry.spec) * len(assigned) // entry.slices
        self._dense_bytes[name] = size

    @property
    def busy_seconds(self) -> float:
        """The time that this shard has spent on updates so far, as a primary or as a backup."""
        return self._applier.busy_seconds

    def begin_steps(
        self, name: str, attempt: int, worker: PeerId, step: int, previous: StepTransaction | None
    ) -> StepTransaction | None:
        """Begin a burst, in which this peer's ``worker`` applies BSP steps without pushing them.

        The burst updates the dense table ``name``, from ``step`` on.

        Returns:
            The transaction, which continues ``previous`` if it can. None if the worker must push the
            step, for example because the table has a replica on another shard.
        """
        table = self._store.tables.get(name)
        if table is None or table.attempt != attempt or not is_alone_at(table, worker, step):
            return None
        if (run_job := self._applier.job_runner(table)) is None:
            return None
        notify = partial(self._applier.published.notify, name)
        try:
            return StepTransaction(table, worker, run_job, notify, previous)
        except OutOfMemory:
            return None
