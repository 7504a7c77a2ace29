"""Failover: chains lose the members that are gone, and get newcomers in their place. Pure.

The next member of a chain is the primary at once. `docs/replication.md` has the whole protocol.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import pairwise

from paramserver.base.identity import PeerId
from paramserver.cluster.map import Chain, ClusterMap, Member
from paramserver.cluster.view import LeaderView, available_shards, is_registered


def repair_chains(view: LeaderView) -> ClusterMap:
    """Return the map without the members that are gone, and with newcomers where members are missing.

    It is the same map if nothing changes. A member that is only silent is taken out too, if another one
    of its chain has answered the leader's last probe. If none has, the chain stays: the other may be
    dead, and the silent one may come back with its copy. A member that is
    leaving stays until others have as many copies as there can be without it. A chain on fewer hosts
    than it could be on gets a newcomer too, and then loses a member that shares a host.
    """
    shards, load = available_shards(view), _slice_counts(view.map)
    leaving = {one.member for one in view.present.values() if one.leaving}
    hosts = {one.host for one in shards}

    def repair(chain: Chain) -> Chain:
        members = tuple(one for one in chain.members if not _is_unavailable(view, one))
        if all(one.id in view.unconfirmed for one in members):
            return chain
        joining = chain.joining
        if joining is not None and (joining in leaving or _is_unavailable(view, joining)):
            joining = None
        staying = tuple(one for one in members if one not in leaving)
        target = min(chain.replicas, len(shards))
        enough = len(staying) >= target > 0
        if enough:
            members = _trim_members(staying, chain.replicas)
        spread = len({one.host for one in staying}) >= min(target, len(hosts))
        if not (enough and spread) and joining is None and chain.replicas > 1:
            joining = _pick_joining(staying, shards, load)
            load.update({joining: chain.slices} if joining is not None else {})
        return chain._replace(members=members, joining=joining)

    return view.map.with_chains(repair)


def remove_unreachable(
    view: LeaderView,
    sender: PeerId,
    successor: PeerId,
    serial: int,
    tables: Collection[str | None],
    *,
    rejected: Collection[tuple[PeerId, str | None]] | None = None,
) -> ClusterMap:
    """Return the map without a member in the chains in which it takes nothing from the one before.

    These are the chains of some tables, and that of the run for None. Another member is filled in its
    place, if there is any, or else that one anew.

    If it is images alone that a newcomer does not take, ``rejected`` has the members that refused those
    of a table. Then a newcomer stays if there is no other, since the changes that a chain waits for are
    taken.

    Chains that have changed after the map of ``serial`` stay as they are. So do all if it is the member
    before it that does not answer.
    """
    shards = [one for one in available_shards(view) if one.id != successor]
    load = _slice_counts(view.map)

    def remove(chain: Chain) -> Chain:
        order, joining = [one.id for one in chain.all_members], chain.joining
        if chain.table not in tables or chain.chain_version > serial:
            return chain
        if (sender, successor) not in pairwise(order):
            return chain
        is_joining = joining is not None and joining.id == successor
        if rejected is not None:
            eligible = [one for one in shards if (one.id, chain.table) not in rejected]
            if len(chain.members) >= chain.replicas:  # it lacks a host, not a copy
                used_hosts = {one.host for one in chain.members}
                eligible = [one for one in eligible if one.host not in used_hosts]
            other = _pick_joining(chain.members, eligible, load) if is_joining else None
            return chain._replace(joining=other or joining)
        members = tuple(one for one in chain.members if one.id != successor)
        if joining is None or is_joining:
            joining = _pick_joining(members, shards, load)
        return chain._replace(members=members, joining=joining)

    return view.map.with_chains(remove) if sender not in view.unreachable else view.map


def promote_joining(
    cluster_map: ClusterMap,
    tail: PeerId,
    replica: PeerId,
    chain_version: int,
    tables: Collection[str | None],
) -> ClusterMap:
    """Return the map in which a newcomer belongs to the chains that it was filled for.

    These are the chains of some tables, and that of the run for None, under this ``chain_version``, whose
    ``tail`` member says so. If they have changed since, it is the same map.
    """

    def promote(chain: Chain) -> Chain:
        joining = chain.joining
        if joining is None or chain.chain_version != chain_version or chain.table not in tables:
            return chain
        if (chain.members[-1].id, joining.id) != (tail, replica):
            return chain
        return chain._replace(members=chain.all_members, joining=None)

    return cluster_map.with_chains(promote)


def lost_chains(view: LeaderView) -> dict[tuple[Member, ...], int]:
    """Return the chains of the run under way that have no member left, with their numbers of slices."""
    lost = Counter[tuple[Member, ...]]()
    for chain in view.map.chains_of_run:
        if all(_is_permanently_lost(view, one) for one in chain.members):
            lost[chain.members] += chain.slices
    return lost


def missing_replicas(view: LeaderView) -> set[PeerId]:
    """Return the members that the run under way has to wait for: no other has a copy of theirs."""
    return {
        member.id
        for chain in view.map.chains_of_run
        if not any(
            is_registered(view, one.id) and one.id not in view.unreachable for one in chain.members
        )
        for member in chain.members
    }


def unreachable_replicas(view: LeaderView) -> set[PeerId]:
    """Return the members that the run under way misses though the coordinator hears of them."""
    return {
        peer
        for peer in missing_replicas(view)
        if peer in view.unreachable and is_registered(view, peer)
    }


def _slice_counts(cluster_map: ClusterMap) -> Counter[Member]:
    """Return how many slices each member holds."""
    load = Counter[Member]()
    for chain in cluster_map.chains:
        load.update(dict.fromkeys(chain.all_members, chain.slices))
    return load


def _pick_joining(
    members: Sequence[Member], shards: Sequence[Member], load: Counter[Member]
) -> Member | None:
    """Return the shard that holds least, for a chain that lacks a member; None if there is no other.

    It is on a host of its own if there is one.
    """
    used_hosts = {one.host for one in members}
    free = [one for one in shards if one not in members]
    return min(free, key=lambda one: (one.host in used_hosts, load[one]), default=None)


def _trim_members(members: Sequence[Member], limit: int) -> tuple[Member, ...]:
    """Return so many of a chain's members at most, on as many hosts as can be. The primary stays."""
    kept = list(members)
    while len(kept) > limit:
        colocated = [one for i, one in enumerate(kept) if one.host in {o.host for o in kept[:i]}]
        kept.remove((colocated or kept)[-1])
    return tuple(kept)


def _is_unavailable(view: LeaderView, member: Member) -> bool:
    """Return True if a member does not answer now, as the leader and the coordinator see it."""
    if member.id in view.unreachable:
        return True
    if member.name in view.present:
        return not is_registered(view, member.id)
    return view.quiesced or member.id in view.removed | view.suspects


def _is_permanently_lost(view: LeaderView, member: Member) -> bool:
    """Return True if a member will not come back, or has been out of reach for too long."""
    if is_registered(view, member.id):
        return member.id in view.unreachable and view.quiesced and member.id not in view.awaited
    if member.name in view.present:
        return True
    waited_for = view.suspects | view.awaited
    return member.id in view.removed or (view.quiesced and member.id not in waited_for)
