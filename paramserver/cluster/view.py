"""All that a leader decides by: the members, the map, and the runs. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap, Member
from paramserver.spec.run import RunSpec


@dataclass(frozen=True, slots=True)
class Registration:
    """A member of the cluster as it registered itself; one that is ``leaving`` gets no more slices."""

    member: Member
    roles: tuple[str, ...]
    leaving: bool = False


@dataclass(frozen=True, slots=True)
class LeaderView:
    """All that a leader decides by: the members, the map, the runs asked for and the outcomes.

    The chains of new tables are to have ``replicas`` members.

    ``invalid_runs`` has the runs whose configuration cannot be used, and why. ``stale_outcomes`` are the runs whose
    outcome is an earlier attempt's.

    ``map_lost`` is True if the coordinator has no map any more, or an older one: ``map`` is the last one
    known then. ``run_abandoned`` is True if it lost the run under way too, and the driver has not asked for
    that run again in time.

    ``finished`` is True if the scheduler says that the run under way has ended. ``quiesced`` is True if
    absent members have gone, and do not come back after an absence of the coordinator. Peers of
    ``removed`` have gone in any case. ``suspects`` were removed a moment ago, and register again at
    once if they live. Peers that are ``awaited`` are silent, and may come back. Peers that are ``unreachable`` are
    members which cannot be reached now. Those that are ``unconfirmed`` have not answered the leader's last
    probe, or it has just begun to lead.
    """

    present: Mapping[str, Registration]
    map: ClusterMap
    runs: Mapping[str, RunSpec]
    outcomes: frozenset[str] = frozenset()
    replicas: int = 1
    invalid_runs: Mapping[str, str] = field(default_factory=dict)
    stale_outcomes: frozenset[str] = frozenset()
    map_lost: bool = False
    run_abandoned: bool = False
    finished: bool = False
    quiesced: bool = True
    removed: frozenset[tuple[str, int]] = frozenset()
    suspects: frozenset[tuple[str, int]] = frozenset()
    awaited: frozenset[tuple[str, int]] = frozenset()
    unreachable: frozenset[PeerId] = frozenset()
    unconfirmed: frozenset[PeerId] = frozenset()

    @property
    def run_config_lost(self) -> bool:
        """True if the coordinator lost the run under way, and the driver has not asked for it again."""
        run = self.map.run
        return (
            self.map_lost and run is not None and run.name not in {*self.runs, *self.invalid_runs}
        )

    @property
    def queued_runs(self) -> list[str]:
        """The runs asked for that have neither begun nor ended."""
        current = self.map.run.name if self.map.run is not None else None
        return sorted(name for name in self.runs if name not in self.outcomes and name != current)


def available_shards(view: LeaderView) -> list[Member]:
    """Return the members that can be given slices now, in the order of their names."""
    members = [
        peer.member for peer in view.present.values() if "shard" in peer.roles and not peer.leaving
    ]
    return sorted(
        (member for member in members if member.id not in view.unreachable),
        key=lambda member: member.name,
    )


def workers_of(view: LeaderView) -> list[Member]:
    """Return the members that compute, in the order of their names."""
    members = [peer.member for peer in view.present.values() if "worker" in peer.roles]
    return sorted(members, key=lambda member: member.name)


def is_registered(view: LeaderView, peer: tuple[str, int] | None) -> bool:
    """Return True if a peer is a member in this very incarnation."""
    entry = view.present.get(peer[0]) if peer is not None else None
    return entry is not None and peer is not None and entry.member.incarnation == peer[1]
