"""Chooses the shards that add up the gradients of each script's run. No I/O.

A reducer holds nothing that the workers cannot send again. Unlike a replica, it therefore needs no
successor, and a new one has nothing to catch up on. The leader simply lists the usable shards, and
each change of that list makes the workers repeat their current collective.
"""

from __future__ import annotations

from paramserver.cluster.leader.admission import in_preferred_group
from paramserver.cluster.leader.view import LeaderView, available_shards, is_unavailable
from paramserver.cluster.map import ClusterMap
from paramserver.coordination import Member


def place_reducers(view: LeaderView) -> ClusterMap:
    """Return the cluster map with the reducers of one run updated, or else ``view.map`` itself."""
    for name, run in view.map.runs.items():
        if run.script is None:
            continue
        current = [view.map.members[index] for index in run.script.reducers]
        chosen = _choose(view, current, run.spare_hosts)
        if chosen != current:
            return view.map.with_reducers(name, chosen)
    return view.map


def _choose(view: LeaderView, current: list[Member], spare_hosts: tuple[str, ...]) -> list[Member]:
    """Return the ``current`` reducers that are still usable, followed by any new shards.

    A current reducer stays while it may only be registering again after an outage of the coordinator.
    A new shard must have answered the leader's latest probe. The shards of ``spare_hosts`` are used
    only if there is no other.
    """
    leaving = {peer.member for peer in view.present.values() if peer.leaving}
    kept = [
        shard
        for shard in current
        if not (is_unavailable(view, shard) or shard in leaving or shard.id in view.cut_off)
    ]
    added = [
        shard
        for shard in available_shards(view)
        if shard not in kept and shard.id not in view.unconfirmed
    ]
    usable = kept + added
    in_use = [shard for shard in usable if shard.host not in spare_hosts]
    return in_preferred_group(view, in_use or usable)
