"""The leader's control loop: keeps the cluster map up to date, and starts and ends runs.

Every write is fenced by a version check on the leader's election node in the same transaction, so a
deposed leader cannot change anything. `paramserver.cluster.failure_detector` deposes a leader whose
process has died. A leader that is merely unreachable is deposed when its session expires. The decision
logic is in `paramserver.cluster.leader.decisions`.

The coordinator may lose the map or roll it back, possibly before a watch has delivered it to the
leader. So the leader compares the stored map with the last map that it read or wrote, and with the maps
that the members report when they are probed. It merges what they add into the stored map; see
`paramserver.cluster.history`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import KW_ONLY, dataclass, replace

from paramserver.base import (
    POLL_INTERVAL,
    PROBE_INTERVAL,
    PROBE_TIMEOUT,
    ChainOwner,
    Clock,
    PeerId,
    Wakeup,
    gather_or_cancel,
)
from paramserver.cluster.failure_detector import FailureDetector
from paramserver.cluster.history import (
    initial_map,
    is_related,
    merged,
    needs_merge,
    new_id,
    refusal,
    stamped,
)
from paramserver.cluster.layouts import split_spec
from paramserver.cluster.leader.decisions import add_table, decide, drop_table
from paramserver.cluster.leader.durable import with_durable_table
from paramserver.cluster.leader.failover import (
    finish_catch_up,
    remove_unreachable,
    unreachable_replicas,
)
from paramserver.cluster.leader.moves import BrokenLinks
from paramserver.cluster.leader.partitions import hidden_from, with_cut_off_shards
from paramserver.cluster.leader.recovery_timer import RecoveryTimer
from paramserver.cluster.leader.roll_call import RollCall
from paramserver.cluster.leader.spares import set_spare_hosts
from paramserver.cluster.leader.view import LeaderView, is_registered
from paramserver.cluster.map import ClusterMap, parse_map, read_map
from paramserver.cluster.map_entries import RunEntry
from paramserver.cluster.map_view import MapView, fetch_layout
from paramserver.cluster.messages import (
    CreateTable,
    GetMap,
    MapVersion,
    ProbeReply,
    SetSpareHosts,
    StoreLayout,
)
from paramserver.cluster.run_specs import RunSpecs
from paramserver.cluster.stored_map import StoredMap
from paramserver.config import RunSpec, TableSpec
from paramserver.coordination import ABSENT, MAX_ZNODE_BYTES, Coordinator, MemberInfo, Term, is_name
from paramserver.errors import (
    BadVersion,
    Fenced,
    InvalidDocument,
    NotReady,
    ParamserverError,
    StoreError,
    ValueTooLarge,
    WrongCluster,
)
from paramserver.rpc import ConnectionPool

log = logging.getLogger(__name__)

MAX_TABLES_BYTES = MAX_ZNODE_BYTES - 64 * 1024
"""Maximum map size in bytes after adding a client table; the rest is reserved for a run's table."""


@dataclass(eq=False, repr=False)
class Leader:
    """Maintains the cluster map while this peer is the elected leader, and idles otherwise.

    Args:
        coordinator: Membership, election and stored documents.
        pool: Connections to other peers.
        view: The newest cluster map known to this peer.
        stored: Reads and serializes the coordinator's map.
        detector: Reports unreachable members.
        is_finished: Asks the scheduler at an address whether the named run has finished.
        replicas: Replication factor of new tables.
        has_explicit_replicas: True if the user has set that factor.
        row_bytes: Returns `LeaderView.row_bytes`.
        recovery_timeout: Seconds to wait for a driver to resubmit a run that the coordinator lost.
        rejoin_grace: Seconds from now in which peers that know an earlier map may still rejoin.
        clock: Returns monotonic seconds.

    Attributes:
        last_view: The view on which the latest decision was based; None unless this peer leads.
        snapshot_rejects: The pairs of a peer and a table or run whose snapshot could not be sent to
            that peer.
    """

    coordinator: Coordinator
    pool: ConnectionPool
    view: MapView
    stored: StoredMap
    detector: FailureDetector
    _: KW_ONLY
    is_finished: Callable[[str, str], Awaitable[bool]]
    replicas: int
    has_explicit_replicas: bool
    row_bytes: Callable[[], Mapping[str, int]]
    recovery_timeout: float
    rejoin_grace: float = 0.0
    clock: Clock = time.monotonic

    def __post_init__(self) -> None:
        self.last_view: LeaderView | None = None
        self.snapshot_rejects: set[tuple[PeerId, ChainOwner]] = set()
        self._broken_links = BrokenLinks()
        self._last_stored = ClusterMap()  # the newest map read from or written to the coordinator
        self._stored_term: Term | None = None  # in which that map was last read
        self._last_written: MapVersion | None = None
        self._probed_term: Term | None = None
        self._probed_shards: set[PeerId] = set()
        self._checked: set[PeerId] = set()  # the members whose own maps are known
        self._rejoin_deadline = self.clock() + self.rejoin_grace
        self._storage_map: ClusterMap | None = None
        self._has_consulted_storage = False  # since the map was last recovered
        self._roll_call = RollCall(self.pool, self.recovery_timeout, self.clock)
        self._wakeup = Wakeup(is_set=True)
        self._specs = RunSpecs()
        self._last_error = ""
        self._timer = RecoveryTimer(self.clock(), self.recovery_timeout)
        self._awaited: frozenset[tuple[str, int]] = frozenset()
        self._stepped_down_for: set[PeerId] = set()
        self._lock = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<Leader, term {self.coordinator.election.term}>"

    @property
    def leads(self) -> bool:
        """True if this peer is currently the leader."""
        return self.coordinator.election.leads

    @property
    def awaits_rejoin(self) -> bool:
        """True during the grace period in which peers may return after a coordinator restart."""
        return self.clock() < self._rejoin_deadline

    @property
    def _host(self) -> str:
        own = self.coordinator.members.own_info
        return own.host if own is not None else ""

    def consult_storage(self, saved: ClusterMap | None) -> None:
        """Give the leader the cluster map that was read from ``cluster.storage``, or None if absent.

        A leader that is recovering the map waits for this call, because the saved map may be newer.
        """
        self._storage_map = saved
        self._has_consulted_storage = True
        if self.view.map.recovering:
            self.wake()

    def wake(self) -> None:
        """Make the leader examine the cluster again, as the members, runs or map may have changed."""
        self._wakeup.set()

    async def run(self) -> None:
        """Update the cluster map as peers and runs change while this peer leads, until cancelled."""
        while True:
            await self._wakeup.wait(POLL_INTERVAL)
            if not self.leads:
                self.last_view = None
                if self.view.map.has_seen(self._last_stored.version):
                    self._last_stored = ClusterMap()
                self.coordinator.records.report("the leader", {})
                continue
            try:
                await self._reconcile()
                self._last_error = ""
            except (Fenced, BadVersion) as error:
                log.debug("leader write was not applied: %s", error)
            except InvalidDocument as error:
                log.debug("skipping reconciliation: %s", error)  # StoredMap has reported it
            except ParamserverError as error:
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    log.warning("the leader cannot write to the coordinator: %s", error)

    async def _reconcile(self) -> None:
        async with self._lock:
            members = self.coordinator.members
            if members.own_info is None or members.own_info.name not in members.current:
                return  # the member list is not loaded yet
            view, version = await self._read_view()
            self.last_view = view
            if await self._step_down_if_partitioned(view):
                return
            if await self._yield_to_shards(view):
                return
            await self._withdraw_orphaned_runs(view)
            decision = decide(view)
            for run, outcome in decision.outcomes.items():
                log.warning("run %s ended: %s", run, outcome.get("error", outcome["status"]))
                await self.coordinator.records.put_outcome(run, outcome)
            if decision.map is not None:
                await self._write_decision(view, decision.map, version)
            for run in decision.expired_outcomes:  # last, so that a failure blocks nothing
                await self.coordinator.records.delete_outcome(run, as_leader=True)

    async def _step_down_if_partitioned(self, view: LeaderView) -> bool:
        """Step down if this leader cannot reach the last replica of a chain; return whether it did.

        The workers and the next leader may be able to reach that replica, in which case the run is
        healthy. This leader steps down only once for each such peer, so that leadership does not rotate
        forever. It steps down in the same way for the peers that are `hidden_from` it.
        """
        lost = unreachable_replicas(view) & self.detector.silent
        lost = (lost | hidden_from(view, self._host)) - self._stepped_down_for
        if not lost or not await self.coordinator.election.step_down():
            return False
        self._stepped_down_for |= lost
        names = ", ".join(sorted(peer.name for peer in lost))
        log.warning("stepping down as leader: cannot reach %s", names)
        return True

    async def _yield_to_shards(self, view: LeaderView) -> bool:
        """Step down if this peer is not a shard and a shard cannot connect to it.

        This happens when the peer is behind NAT. Shards must be able to report to the leader. The
        result is True if this peer stepped down.
        """
        own = self.coordinator.members.own_info
        if own is None or "shard" in own.roles:
            return False
        shards = {one.id for one in view.present.values() if "shard" in one.roles}
        replies = self.detector.replies.items()
        names = sorted(
            p.name for p, r in replies if p in shards and own.address in r.health.unreachable
        )
        if not names or not await self.coordinator.election.step_down():
            return False
        log.info("stepping down as leader: %s cannot reach this peer", ", ".join(names))
        return True

    async def _write_decision(
        self, view: LeaderView, cluster_map: ClusterMap, version: int
    ) -> None:
        """Write a new map. If the map is too large, fail the runs that made it grow.

        Those runs would otherwise wait forever for a map that cannot be stored.
        """
        try:
            await self._write(view, cluster_map, version)
        except ValueTooLarge as error:
            started = [run for name, run in cluster_map.runs.items() if name not in view.map.runs]
            if not cluster_map.runs or cluster_map.chains == view.map.chains:  # no run is to blame
                raise
            text = (
                f"the run does not fit in the cluster map ({error}): shorten its learning rate "
                "schedule, or use a cluster with fewer tables; `paramserver tables` lists them"
            )
            for run in started or cluster_map.runs.values():
                log.warning("run %s cannot start: %s", run.name, text)
                outcome = {"status": "failed", "error": text, "attempt": run.attempt}
                await self.coordinator.records.put_outcome(run.name, outcome)

    async def _withdraw_orphaned_runs(self, view: LeaderView) -> None:
        """Delete the configuration of each run whose driver has been gone for too long."""
        for spec in view.runs.values():
            if spec.driver is None or not view.quiesced:
                continue
            if not is_registered(view, spec.driver) and spec.driver not in view.awaited:
                log.warning("withdrawing run %s: its driver %s is gone", spec.name, spec.driver[0])
                await self.coordinator.records.delete_config(spec.name, as_leader=True)

    async def create_table(self, request: CreateTable, spec: TableSpec) -> MapVersion:
        """Add the table that a client has requested; ``spec`` is its validated specification.

        Returns:
            The version of a map that contains the table.

        Raises:
            NotReady: This peer is not the leader, or the cluster has no shard.
            TableExists: A conflicting table with this name exists.
            Rejected: The map would exceed its limits, or a shard its memory.
            WrongCluster: This is another cluster.
        """
        name = request.name
        cluster_id = request.cluster_id
        split = split_spec(spec)
        entry = self.view.map.tables.get(name)
        existing = b""
        if entry is not None and entry.layout not in (None, split.ref):
            existing = await fetch_layout(self.pool, self.view.map, name, PROBE_TIMEOUT)

        def create(view: LeaderView) -> ClusterMap:
            if cluster_id is not None and view.map.cluster_id not in (None, cluster_id):
                raise WrongCluster(
                    f"the request for cluster {cluster_id} has reached cluster "
                    f"{view.map.cluster_id}: to use that one, connect again"
                )
            added = add_table(
                view,
                name,
                spec,
                MAX_TABLES_BYTES,
                creation=request.creation,
                exist_ok=request.exist_ok,
                any_rate=request.any_rate,
                layout=existing,
            )
            return with_durable_table(view, added, name, time.time())

        async def send_layout(before: ClusterMap, after: ClusterMap) -> None:
            if split.ref is not None and name not in before.tables:
                message = StoreLayout(before.version)
                await gather_or_cancel(
                    self.pool.request(shard.address, message, [split.layout], timeout=PROBE_TIMEOUT)
                    for shard in after.replicas_of(name)
                )

        return await self.update_map(create, before_write=send_layout)

    async def drop_table(self, name: str, attempt: int) -> MapVersion:
        """Remove one attempt of a table from the cluster map, if it is still there.

        Returns:
            The version of a map without the table.

        Raises:
            NotReady: This peer is not the leader.
            Rejected: An active run needs the table.
        """
        return await self.update_map(lambda view: drop_table(view, name, attempt))

    async def set_spare_hosts(self, request: SetSpareHosts) -> MapVersion:
        """Record a run's spare hosts, and return the version of the resulting map.

        Raises:
            NotReady: This peer is not the leader.
        """
        return await self.update_map(lambda view: set_spare_hosts(view, request))

    async def finish_catch_up(
        self, sender: PeerId, successor: PeerId, chain_version: int, owners: Collection[ChainOwner]
    ) -> None:
        """Update the cluster map, because the replica ``successor`` has caught up with ``sender``.

        Raises:
            NotReady: This peer is not the leader.
        """
        await self._update_chains(
            lambda view: finish_catch_up(view.map, sender, successor, chain_version, owners)
        )

    async def remove_unreachable(
        self,
        sender: PeerId,
        successor: PeerId,
        revision: int,
        owners: Collection[ChainOwner],
        *,
        snapshots: bool,
    ) -> None:
        """Replace a replica that its predecessor cannot replicate to.

        See `paramserver.cluster.leader.failover.remove_unreachable`. ``snapshots`` is True if only
        snapshot transfers fail.

        Raises:
            NotReady: This peer is not the leader.
        """
        if snapshots:
            current = self._members_by_id()
            self.snapshot_rejects = {e for e in self.snapshot_rejects if e[0] in current}
            self.snapshot_rejects |= {(successor, owner) for owner in owners}
        else:
            self._broken_links.record(sender, successor, self.clock())

        def remove(view: LeaderView) -> ClusterMap:
            rejected = self.snapshot_rejects if snapshots else None
            return remove_unreachable(view, sender, successor, revision, owners, rejected=rejected)

        await self._update_chains(remove)

    async def _update_chains(self, change: Callable[[LeaderView], ClusterMap]) -> None:
        """Like `update_map`, but raise `NotReady` while the map's chains may be out of date."""

        def change_if_confirmed(view: LeaderView) -> ClusterMap:
            if view.map.recovering:
                raise NotReady("the leader waits for all replicas to confirm the recovered map")
            return change(view)

        await self.update_map(change_if_confirmed)

    async def read_view(self) -> LeaderView:
        """Return the state of the cluster as the coordinator has it now.

        Raises:
            NotReady: The coordinator is unreachable.
        """
        async with self._lock:
            try:
                return (await self._read_view())[0]
            except (Fenced, StoreError) as error:
                raise NotReady(f"the leader cannot read the cluster map: {error}") from error

    async def update_map(
        self,
        change: Callable[[LeaderView], ClusterMap],
        before_write: Callable[[ClusterMap, ClusterMap], Awaitable[None]] | None = None,
    ) -> MapVersion:
        """Apply the function ``change`` to the cluster's state, and store the map that it returns.

        The map is written only if it is newer than the stored map. This method returns the version of
        the stored map afterward. ``before_write`` is called with the old and the new map.
        """
        if not self.leads:
            raise NotReady("this peer is not the cluster leader: retry the request")
        async with self._lock:
            try:
                view, version = await self._read_view()
                if view.map_lost and view.lost_runs:
                    raise NotReady(
                        "the coordinator was wiped, and the driver has not resubmitted the "
                        "active run yet: retry shortly"
                    )
                cluster_map = change(view)
                if cluster_map.revision > view.map.revision or view.map_lost:
                    if before_write is not None:
                        await before_write(view.map, cluster_map)
                    cluster_map = await self._write(view, cluster_map, version)
            except (Fenced, StoreError) as error:
                raise NotReady(f"the leader cannot write the cluster map: {error}") from error
            return cluster_map.version

    async def _read_view(self) -> tuple[LeaderView, int]:
        """Read the leader's view of the cluster, and the store version of the map node.

        Raises:
            InvalidDocument, Fenced: See `_read_map`.
        """
        current, map_lost, version = await self._read_map()
        runs = self._specs.parse(await self.coordinator.records.config_documents())
        for name, run in current.runs.items():
            if (map_lost or run.config_lost) and name in runs and run.supersedes(runs[name]):
                del runs[name]  # from a backup: the current configuration is lost
        ended, stale_outcomes = await self._outcomes({**current.runs, **runs})
        present = self.coordinator.members.current
        awaits_storage = not self._has_consulted_storage and any(
            p.storage for p in present.values()
        )
        known = {member.id for member in current.members}
        view = LeaderView(
            present,
            current,
            runs,
            ended,
            replicas=self.replicas,
            has_explicit_replicas=self.has_explicit_replicas,
            row_bytes=self.row_bytes(),
            stale_outcomes=stale_outcomes,
            invalid_runs={
                name: reason for name, reason in self._specs.invalid_runs.items() if is_name(name)
            },
            map_lost=map_lost,
            unchecked=frozenset(self._members_by_id().keys() - self._checked - known),
            map_confirmed=await self._roll_call.is_over(
                current, self._heard(current), awaits_storage=awaits_storage
            ),
            quiesced=self.coordinator.quiesced,
            removed=self.coordinator.removals.removed,
            suspects=self.coordinator.removals.suspects,
            unreachable=self.detector.unreachable,
            unconfirmed=self.detector.unconfirmed,
            max_map_bytes=MAX_TABLES_BYTES,
            broken_links=self._broken_links.current(self._members_by_id(), self.clock()),
        )
        view = with_cut_off_shards(view, self._host)
        now = self.clock()
        awaited = self._timer.awaited_peers(view, now)
        self._warn_of_absent_peers(awaited - self._awaited, runs.values())
        self._awaited = awaited
        view = replace(view, awaited=awaited, abandoned=self._timer.abandoned_runs(view, now))
        preemptible = [run for run in view.map.runs if self._may_preempt(view, run)]
        finished = [run for run in preemptible if await self._has_finished(view.map, run)]
        view = replace(view, finished=frozenset(finished))
        return view, version

    def _warn_of_absent_peers(
        self, peers: Collection[tuple[str, int]], runs: Collection[RunSpec]
    ) -> None:
        """Log that the leader has begun to wait for ``peers``, which may be drivers of ``runs``."""
        pausing = {spec.driver: spec for spec in runs if spec.pause_timeout is not None}
        for peer in sorted(peers):
            spec = pausing.get(peer)
            if spec is not None:
                text = "run %s is paused: its driver %s is gone; keeping its state for %g s"
                log.warning(text, spec.name, peer[0], spec.pause_timeout)
            else:
                log.warning(
                    "%s is unresponsive: waiting for up to cluster.recovery_timeout", peer[0]
                )

    async def _read_map(self) -> tuple[ClusterMap, bool, int]:
        """Return the cluster map, whether it had to be recovered, and its znode's version.

        The map must never go back, even if the coordinator does, as when it restarts or ZooKeeper is
        restored from a backup. An old map may name replicas that have since missed committed updates.
        So the maps of this peer and of the probed members are merged into the stored map, and the
        leader writes the result before it decides anything else.

        For example, revision 20 has the chain [A, B], and revision 21 removes the frozen A. B goes on
        to commit updates alone. ZooKeeper is then restored to revision 20. If the leader built on that
        map, it could make A the primary again and lose B's updates. Instead, it finds revision 21 in
        its own cache or in B's reply to a probe. A new leader therefore first waits for one round of
        probes. If B has died too, it finds revision 21 in a saved copy of the map.

        The leader also probes each shard that joins before it uses that shard. A run that has been
        waiting for a shard would otherwise start just before the map of a returning one is merged.

        Raises:
            InvalidDocument: The stored map is invalid.
            Fenced: This peer is about to be refused by the stored map's cluster.
        """
        term = await self._await_probes()
        # Before the read, so that a map which has been stored meanwhile does not look lost.
        last = self._last_stored
        own = self.view.map
        replies = dict(self.detector.replies)
        document = await self.coordinator.records.map_document()
        reason = self.stored.refusal(document)
        if reason is not None:
            raise Fenced(f"this peer cannot lead, because {reason}")
        stored = self.stored.read(document)
        current = stored
        if needs_merge(last, stored):
            # A leader that has read the map in its current term has not missed any change since.
            current = merged(stored, last, is_latest=term == self._stored_term)
        else:
            self._last_stored = stored
            self._stored_term = term
        if needs_merge(own, current, self.detector.me):
            current = merged(current, own)
        current = await self._with_members_maps(current, replies)
        saved_maps = await self._saved_maps() if current.recovering else []
        for saved in saved_maps:
            if is_related(saved, current) and needs_merge(saved, current):
                current = merged(current, saved)
        version = document.version if document is not None else ABSENT
        was_recovered = current is not stored
        if not current.revision:
            current = initial_map()
        return current, was_recovered, version

    async def _await_probes(self) -> Term | None:
        """Wait briefly for the replies to outstanding probes, and return this leader's term.

        A newly elected leader waits for all members. After that, it waits only for shards that have
        just joined.
        """
        detector = self.detector
        term = self.coordinator.election.term
        shards = {peer for peer, info in self._members_by_id().items() if "shard" in info.roles}
        new = shards - self._probed_shards - {detector.me}
        if term != self._probed_term:
            await detector.changes.until(lambda: detector.has_probed_all, PROBE_INTERVAL)
        elif new:
            await detector.changes.until(lambda: new <= detector.replies.keys(), PROBE_INTERVAL)
        self._probed_term = term
        self._probed_shards = shards
        return term

    async def _with_members_maps(
        self, current: ClusterMap, replies: Mapping[PeerId, ProbeReply]
    ) -> ClusterMap:
        """Return ``current`` merged with the maps of the members whose ``replies`` show newer changes.

        The method also records the members whose maps are now accounted for.
        """
        members = self._members_by_id()
        checked = {self.detector.me, *self._checked, *replies} & members.keys()
        ahead = [
            p for p, r in replies.items() if p in members and not current.has_seen(r.map_version)
        ]
        fetched = []
        if ahead:
            fetched = await asyncio.gather(*(self._fetch_map(members[peer]) for peer in ahead))
        for peer, held in zip(ahead, fetched, strict=True):
            if not held.revision or refusal(held, current, peer) is not None:
                checked.discard(peer)
            elif needs_merge(held, current, peer):
                current = merged(current, held)
        self._checked = checked
        return current

    async def _saved_maps(self) -> list[ClusterMap]:
        """Return the copies of the map from the coordinator's disk and from the storage."""
        document = await self.coordinator.records.saved_map_document()
        from_disk = document.parse(read_map) if document is not None else None
        return [copy for copy in (from_disk, self._storage_map) if isinstance(copy, ClusterMap)]

    def _heard(self, cluster_map: ClusterMap) -> set[PeerId]:
        """Return the members that confirm a recovering map, because they know no newer changes."""
        if not cluster_map.recovering:
            return set()
        replies = self.detector.replies.items()
        heard = {peer for peer, reply in replies if cluster_map.has_seen(reply.map_version)}
        return heard | {self.detector.me}

    async def _outcomes(
        self, runs: Mapping[str, RunSpec | RunEntry]
    ) -> tuple[frozenset[str], frozenset[str]]:
        """Return the names of the runs that have ended, and of those with an outdated outcome record.

        An outcome is outdated if it is from an earlier attempt of the run. The method also reports
        invalid outcome and configuration documents.
        """
        records = self.coordinator.records
        outcomes = await records.outcomes()
        unreadable = {
            name: str(v) for name, v in outcomes.items() if isinstance(v, InvalidDocument)
        }
        problems = {f"outcomes/{name}": f"ignored: {reason}" for name, reason in unreadable.items()}
        problems |= {
            f"config/{name}": f"invalid run configuration: {reason}"
            for name, reason in self._specs.invalid_runs.items()
        }
        records.report("the leader", problems)
        stale = set()
        for name, spec in runs.items():
            outcome = outcomes.get(name)
            if isinstance(outcome, dict) and outcome.get("attempt", spec.attempt) != spec.attempt:
                stale.add(name)
        return frozenset(outcomes.keys() - unreadable.keys() - stale), frozenset(stale)

    def _may_preempt(self, view: LeaderView, run: str) -> bool:
        """Return True if the leader may remove ``run`` once it has finished, to admit a queued run.

        This requires that a run is waiting for resources, that the driver of ``run`` is gone, and that
        its scheduler is reachable.
        """
        scheduler = view.map.scheduler(run)
        spec = view.runs.get(run)
        if scheduler is None or scheduler.id in view.unreachable:
            return False
        return view.has_backlog and spec is not None and not is_registered(view, spec.driver)

    async def _has_finished(self, cluster_map: ClusterMap, run: str) -> bool:
        """Query an active run's scheduler for whether the run has finished."""
        scheduler = cluster_map.scheduler(run)
        assert scheduler is not None
        try:
            return await self.is_finished(scheduler.address, run)
        except ParamserverError as error:
            log.debug("cannot query the phase of run %s: %s", run, error)
            return False

    async def _write(self, view: LeaderView, cluster_map: ClusterMap, version: int) -> ClusterMap:
        """Store a map that was derived from ``view.map``, and return it as it was stored.

        A timeline continues only from this leader's last successful write. Otherwise two different maps
        could get the same version, as when a write whose reply was lost is rolled back.

        Raises:
            BadVersion: The stored map has changed, or peers with an earlier map may still rejoin.
        """
        if not view.map.founded and self.awaits_rejoin:
            raise BadVersion("waiting for peers that may rejoin with an earlier cluster map")
        continues = view.map_lost or view.map.version == self._last_written
        cluster_map = stamped(view.map, cluster_map, view.map.timeline if continues else new_id())
        self._last_written = None
        await self.coordinator.records.put_map(cluster_map.dump(), version)
        if view.map_lost:
            self._has_consulted_storage = False
            log.warning("the coordinator had lost the cluster map: recovered it from the peers")
        self._last_stored = cluster_map
        self._last_written = cluster_map.version
        # A decision visits every table, and a client's new table leaves nothing urgent to decide.
        adds_table = len(cluster_map.tables) == len(view.map.tables) + 1
        if view.map_lost or cluster_map.runs != view.map.runs or not adds_table:
            self.wake()
        return cluster_map

    def _members_by_id(self) -> dict[PeerId, MemberInfo]:
        members = self.coordinator.members.current.values()
        return {member.id: member for member in members}

    async def _fetch_map(self, member: MemberInfo) -> ClusterMap:
        """Return a member's cluster map, or an empty one if it does not answer."""
        try:
            request = GetMap(MapVersion(), 0.0)
            reply = await self.pool.request(member.address, request, timeout=PROBE_TIMEOUT)
            return parse_map(reply.document) if reply.document is not None else ClusterMap()
        except ParamserverError as error:
            log.debug("cannot fetch the cluster map from %s: %s", member.name, error)
            return ClusterMap()
