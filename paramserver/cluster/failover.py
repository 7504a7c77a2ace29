"""Failover: chains lose the members that are gone, and get newcomers in their place. Pure.

The next member of a chain is the primary at once. `docs/replication.md` has the whole protocol.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import pairwise

from paramserver.base.identity import PeerId
from paramserver.cluster.map import Chain, ClusterMap, Member
from paramserver.cluster.view import View, is_here, shards_of


def mend(view: View) -> ClusterMap:
    """Return the map without the members that are gone, and with newcomers where members are missing.

    It is the same map if nothing changes. A member that is only silent is taken out too, if another one
    of its chain has answered the leader's last probe. If none has, the chain stays: the other may be
    dead, and the silent one may come back with its copy. A member that is
    leaving stays until others have as many copies as there can be without it. A chain on fewer hosts
    than it could be on gets a newcomer too, and then loses a member that shares a host.
    """
    shards, load = shards_of(view), _load_of(view.map)
    leaving = {one.member for one in view.present.values() if one.leaving}
    hosts = {one.host for one in shards}

    def mended(chain: Chain) -> Chain:
        members = tuple(one for one in chain.members if not _is_out(view, one))
        if all(one.id in view.unheard for one in members):
            return chain
        filling = chain.filling
        if filling is not None and (filling in leaving or _is_out(view, filling)):
            filling = None
        staying = tuple(one for one in members if one not in leaving)
        wanted = min(chain.replicas, len(shards))
        enough = len(staying) >= wanted > 0
        if enough:
            members = _apart(staying, chain.replicas)
        spread = len({one.host for one in staying}) >= min(wanted, len(hosts))
        if not (enough and spread) and filling is None and chain.replicas > 1:
            filling = _newcomer(staying, shards, load)
            load.update({filling: chain.slices} if filling is not None else {})
        return chain._replace(members=members, filling=filling)

    return view.map.with_chains(mended)


def pass_over(
    view: View,
    member: PeerId,
    following: PeerId,
    serial: int,
    tables: Collection[str | None],
    *,
    refused: Collection[tuple[PeerId, str | None]] | None = None,
) -> ClusterMap:
    """Return the map without a member in the chains in which it takes nothing from the one before.

    These are the chains of some tables, and that of the run for None. Another member is filled in its
    place, if there is any, or else that one anew.

    If it is images alone that a newcomer does not take, ``refused`` has the members that refused those
    of a table. Then a newcomer stays if there is no other, since the changes that a chain waits for are
    taken.

    Chains that have changed after the map of ``serial`` stay as they are. So do all if it is the member
    before it that does not answer.
    """
    shards = [one for one in shards_of(view) if one.id != following]
    load = _load_of(view.map)

    def passed(chain: Chain) -> Chain:
        order, filling = [one.id for one in chain.all], chain.filling
        if chain.table not in tables or chain.chain_version > serial:
            return chain
        if (member, following) not in pairwise(order):
            return chain
        is_newcomer = filling is not None and filling.id == following
        if refused is not None:
            able = [one for one in shards if (one.id, chain.table) not in refused]
            if len(chain.members) >= chain.replicas:  # it lacks a host, not a copy
                used = {one.host for one in chain.members}
                able = [one for one in able if one.host not in used]
            other = _newcomer(chain.members, able, load) if is_newcomer else None
            return chain._replace(filling=other or filling)
        members = tuple(one for one in chain.members if one.id != following)
        if filling is None or is_newcomer:
            filling = _newcomer(members, shards, load)
        return chain._replace(members=members, filling=filling)

    return view.map.with_chains(passed) if member not in view.out else view.map


def join(
    placed: ClusterMap,
    last: PeerId,
    newcomer: PeerId,
    chain_version: int,
    tables: Collection[str | None],
) -> ClusterMap:
    """Return the map in which a newcomer belongs to the chains that it was filled for.

    These are the chains of some tables, and that of the run for None, under this ``chain_version``, whose
    ``last`` member says so. If they have changed since, it is the same map.
    """

    def joined(chain: Chain) -> Chain:
        filling = chain.filling
        if filling is None or chain.chain_version != chain_version or chain.table not in tables:
            return chain
        if (chain.members[-1].id, filling.id) != (last, newcomer):
            return chain
        return chain._replace(members=chain.all, filling=None)

    return placed.with_chains(joined)


def lost_chains(view: View) -> dict[tuple[Member, ...], int]:
    """Return the chains of the run under way that have no member left, with their numbers of slices."""
    lost = Counter[tuple[Member, ...]]()
    for chain in view.map.chains_of_run:
        if all(_has_gone(view, one) for one in chain.members):
            lost[chain.members] += chain.slices
    return lost


def missed_by_run(view: View) -> set[PeerId]:
    """Return the members that the run under way has to wait for: no other has a copy of theirs."""
    return {
        member.id
        for chain in view.map.chains_of_run
        if not any(is_here(view, one.id) and one.id not in view.out for one in chain.members)
        for member in chain.members
    }


def out_of_reach(view: View) -> set[PeerId]:
    """Return the members that the run under way misses though the coordinator hears of them."""
    return {peer for peer in missed_by_run(view) if peer in view.out and is_here(view, peer)}


def _load_of(placed: ClusterMap) -> Counter[Member]:
    """Return how many slices each member holds."""
    load = Counter[Member]()
    for chain in placed.chains:
        load.update(dict.fromkeys(chain.all, chain.slices))
    return load


def _newcomer(
    members: Sequence[Member], shards: Sequence[Member], load: Counter[Member]
) -> Member | None:
    """Return the shard that holds least, for a chain that lacks a member; None if there is no other.

    It is on a host of its own if there is one.
    """
    used = {one.host for one in members}
    free = [one for one in shards if one not in members]
    return min(free, key=lambda one: (one.host in used, load[one]), default=None)


def _apart(members: Sequence[Member], most: int) -> tuple[Member, ...]:
    """Return so many of a chain's members at most, on as many hosts as can be. The primary stays."""
    found = list(members)
    while len(found) > most:
        double = [one for at, one in enumerate(found) if one.host in {o.host for o in found[:at]}]
        found.remove((double or found)[-1])
    return tuple(found)


def _is_out(view: View, member: Member) -> bool:
    """Return True if a member does not answer now, as the leader and the coordinator see it."""
    if member.id in view.out:
        return True
    if member.name in view.present:
        return not is_here(view, member.id)
    return view.quiesced or member.id in view.removed | view.suspects


def _has_gone(view: View, member: Member) -> bool:
    """Return True if a member will not come back, or has been out of reach for too long."""
    if is_here(view, member.id):
        return member.id in view.out and view.quiesced and member.id not in view.away
    if member.name in view.present:
        return True
    waited_for = view.suspects | view.away
    return member.id in view.removed or (view.quiesced and member.id not in waited_for)
