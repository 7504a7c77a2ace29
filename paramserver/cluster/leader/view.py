"""The cluster state on which the leader bases its decisions. No I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from paramserver.base import ChainOwner, PeerId
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import RunEntry
from paramserver.config import RunSpec
from paramserver.coordination import Member, MemberInfo


@dataclass(frozen=True, slots=True)
class LeaderView:
    """A snapshot of the membership, the cluster map and the submitted runs.

    Attributes:
        present: The registered peers by name.
        map: The cluster map. If ``map_lost`` is set, it is the recovered one, which is not stored yet.
        runs: The submitted runs with a valid configuration, by name.
        outcomes: Names of the runs that have ended.
        replicas: Replication factor of new tables.
        invalid_runs: The validation error of each run with an invalid configuration.
        stale_outcomes: Names of the runs whose stored outcome is from an earlier attempt.
        map_lost: True if the coordinator's map is missing, or lacks changes that a peer knows of.
        map_confirmed: True if the map is ``recovering``, and its roll call is over.
        abandoned: Names of the runs whose configuration the coordinator lost, and that their drivers
            did not resubmit in time.
        finished: Names of the active runs whose scheduler reports that they have finished.
        quiesced: False while peers may still be registering again after a coordinator outage.
        removed: Peers confirmed dead, regardless of ``quiesced``.
        suspects: Peers removed moments ago, which will register again if they are alive.
        awaited: Missing peers that a run is still waiting for, because its recovery timeout has not
            passed.
        unreachable: Peers that the leader's failure detector cannot reach.
        unconfirmed: Peers that have not responded to this leader's latest probe, or were not probed
            yet.
        unchecked: Peers that have not told this leader which map they have. They may hold tables that
            ``map`` lacks.
        broken_links: Pairs of live peers between which replication has failed recently, or of which
            the first cannot connect to the second.
        cut_off: The shards that must give up their replicas because of a broken link; see
            `paramserver.cluster.leader.partitions`.
        max_map_bytes: The size of the map, serialized as JSON, beyond which no move starts.
        has_explicit_replicas: True if the user has set ``replicas``, so that no run gives up a replica
            for speed.
        row_bytes: The memory of one replica of each table's sparse rows, as far as it is known.
    """

    present: Mapping[str, MemberInfo]
    map: ClusterMap
    runs: Mapping[str, RunSpec]
    outcomes: frozenset[str] = frozenset()
    replicas: int = 1
    invalid_runs: Mapping[str, str] = field(default_factory=dict)
    stale_outcomes: frozenset[str] = frozenset()
    map_lost: bool = False
    map_confirmed: bool = False
    abandoned: frozenset[str] = frozenset()
    finished: frozenset[str] = frozenset()
    quiesced: bool = True
    removed: frozenset[tuple[str, int]] = frozenset()
    suspects: frozenset[tuple[str, int]] = frozenset()
    awaited: frozenset[tuple[str, int]] = frozenset()
    unreachable: frozenset[PeerId] = frozenset()
    unconfirmed: frozenset[PeerId] = frozenset()
    unchecked: frozenset[PeerId] = frozenset()
    broken_links: frozenset[tuple[PeerId, PeerId]] = frozenset()
    cut_off: frozenset[PeerId] = frozenset()
    max_map_bytes: float = math.inf
    has_explicit_replicas: bool = False
    row_bytes: Mapping[str, int] = field(default_factory=dict)

    @property
    def lost_runs(self) -> list[str]:
        """The active runs whose configuration the coordinator has lost.

        A run leaves this list when its driver resubmits it or when it ends.
        """
        known = {*self.runs, *self.invalid_runs, *self.outcomes}
        return [name for name in self.runs_in_doubt if name not in known]

    @property
    def runs_in_doubt(self) -> list[str]:
        """The active runs whose configuration may be missing because the coordinator lost data.

        For any other run, a missing configuration means that the run was withdrawn.
        """
        return [name for name, run in self.map.runs.items() if self.map_lost or run.config_lost]

    @property
    def queued_runs(self) -> list[str]:
        """The submitted runs that have neither started nor ended, in the order of the queue.

        Runs that are not in the map's queue yet come last, sorted by name.
        """
        waiting = self.runs.keys() - self.outcomes - self.map.runs.keys()
        listed = [run.name for run in self.map.queue if run.name in waiting]
        return [*dict.fromkeys([*listed, *sorted(waiting)])]

    @property
    def has_backlog(self) -> bool:
        """True if a run waits for memory or workers that active runs have."""
        waiting = (run.behind_others for run in self.map.queue)
        return any(waiting) or any(run.starved for run in self.map.runs.values())


def available_shards(view: LeaderView) -> list[Member]:
    """Return the reachable shards that are neither draining nor cut off, sorted by name."""
    members = [p.member for p in view.present.values() if "shard" in p.roles and not p.leaving]
    unusable = view.unreachable | view.cut_off | view.unchecked
    return sorted((m for m in members if m.id not in unusable), key=lambda member: member.name)


def shards_for(view: LeaderView, owner: ChainOwner) -> list[Member]:
    """Return the `available_shards` that may hold replicas of a table or of a run's scheduler."""
    vacated = view.map.vacated_hosts(owner)
    return [shard for shard in available_shards(view) if shard.host not in vacated]


def workers_for(view: LeaderView, run: RunSpec | RunEntry) -> list[str]:
    """Return the sorted names of the non-draining workers that can compute for a run."""
    return sorted(
        name
        for name, peer in view.present.items()
        if peer.serves(run.name, run.task) and (run.name, run.attempt) not in peer.declined
    )


def is_registered(view: LeaderView, peer: tuple[str, int] | None) -> bool:
    """Return True if exactly this incarnation of a peer is registered."""
    entry = view.present.get(peer[0]) if peer is not None else None
    return entry is not None and entry.id == peer


def is_unavailable(view: LeaderView, member: Member) -> bool:
    """Return True if the failure detector or the coordinator considers a member down."""
    if member.id in view.unreachable:
        return True
    if member.name in view.present:
        return not is_registered(view, member.id)
    return view.quiesced or member.id in view.removed | view.suspects
