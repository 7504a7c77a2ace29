"""Failover logic: remove failed replicas from chains and choose replacements. No I/O.

When a primary is removed, its successor becomes the primary immediately. See
`docs/concepts/replication.md` for the protocol.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from functools import cache, partial
from itertools import pairwise

from paramserver.base import ChainOwner, PeerId
from paramserver.cluster.leader.admission import avoided_shards
from paramserver.cluster.leader.view import (
    LeaderView,
    is_registered,
    is_unavailable,
    shards_for,
)
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import Chain
from paramserver.coordination import Member


def repair_chains(view: LeaderView) -> ClusterMap:
    """Return the cluster map with failed replicas removed and joining replicas added where needed.

    - An unresponsive replica is removed only if another replica of its chain responded to the leader's
      last probe. Otherwise the other replicas may be dead, and the unresponsive replica may come back
      with the only remaining data.
    - A draining replica stays until the chain has as many other replicas as the cluster allows. So
      does a replica on a host that its run has vacated.
    - A replica that is cut off is removed like an unresponsive one. If it is the last, a shard that it
      can reach joins the chain first.
    - A chain that could span more hosts gains a joining replica, and later loses a colocated one.
    - A replica on one of its table's `avoided_shards` is replaced in the same way, one at a time.
    - A move is canceled if one of its replicas fails or drains.

    Returns ``view.map`` itself if nothing changes.
    """
    load = Counter[Member]()  # which decides only who joins a chain, and not whether one does
    draining = {peer.member for peer in view.present.values() if peer.leaving}
    draining |= {view.present[shard.name].member for shard in view.cut_off}
    shards_of = cache(partial(shards_for, view))
    avoided_by = _avoided_by_owner(view)

    def repair(chain: Chain) -> Chain:
        shards = shards_of(chain.owner)
        hosts = {peer.host for peer in shards}
        vacated = view.map.vacated_hosts(chain.owner)
        leaving = draining | {peer for peer in chain.all_members if peer.host in vacated}
        members = tuple(peer for peer in chain.members if not is_unavailable(view, peer))
        if all(peer.id in view.unconfirmed for peer in members):
            return chain
        connected = tuple(peer for peer in members if peer.id not in view.cut_off)
        if not all(peer.id in view.unconfirmed for peer in connected):
            members = connected
        joining = chain.joining
        behind = _behind_broken_link(view, members[-1], shards)
        if joining is not None and (joining in leaving or is_unavailable(view, joining)):
            joining = None
        if joining in behind:
            joining = None
        staying = tuple(peer for peer in members if peer not in leaving)
        if chain.target and (staying, joining) == (chain.members, chain.joining):
            return chain
        target = min(chain.replicas, len(shards))
        enough = len(staying) >= target > 0
        avoided = avoided_by.get(chain.owner, ())
        kept = _trim_members(staying, chain.replicas, avoided)
        if enough and not all(peer.id in view.unconfirmed for peer in kept):
            members = kept
        spread = len({peer.host for peer in staying}) >= min(target, len(hosts))
        if joining is None:
            if not (enough and spread):
                free = [peer for peer in shards if peer not in behind]
                joining = _pick_joining(staying, free, load, _last_resorts(view, kept, avoided))
            elif members == kept and any(peer in avoided for peer in kept):
                joining = _pick_joining(kept, _replacements(view, kept, shards, avoided), load)
            load.update({joining: chain.slices} if joining is not None else {})
        return chain.repaired(members, joining)

    if all(repair(chain) == chain for chain in view.map.distinct_chains):
        return view.map
    load = _slice_counts(view.map)
    return view.map.with_chains(repair)


def remove_unreachable(
    view: LeaderView,
    sender: PeerId,
    successor: PeerId,
    revision: int,
    owners: Collection[ChainOwner],
    *,
    rejected: Collection[tuple[PeerId, ChainOwner]] | None = None,
) -> ClusterMap:
    """Remove ``successor`` from the chains in which ``sender`` cannot replicate to it.

    Another shard joins in its place. If there is none, `repair_chains` later adds ``successor``
    again as a joining replica. Nothing changes if the leader cannot reach ``sender`` itself.

    Args:
        view: The leader's view of the cluster.
        sender: The replica that reported the failure.
        successor: The replica that does not accept its batches.
        revision: Revision of the sender's map; chains that changed since then are left alone.
        owners: The affected tables and runs.
        rejected: If only snapshots fail, the (peer, owner) pairs that have rejected snapshots.
            Commits are not blocked in that case, so a joining replica stays unless another shard is
            eligible.
    """
    load = _slice_counts(view.map)
    avoided_by = _avoided_by_owner(view)

    def remove(chain: Chain) -> Chain:
        order = [peer.id for peer in chain.all_members]
        joining = chain.joining
        if chain.owner not in owners or chain.chain_version > revision:
            return chain
        if (sender, successor) not in pairwise(order):
            return chain
        shards = [peer for peer in shards_for(view, chain.owner) if peer.id != successor]
        is_joining = joining is not None and joining.id == successor
        avoided = avoided_by.get(chain.owner, ())
        hosts = {peer.host for peer in chain.members if peer in shards}
        is_optional = chain.target or (avoided and len(hosts) >= chain.replicas)
        if is_optional and is_joining and rejected is None:  # no other shard needs to join
            return chain.repaired(chain.members, None)
        if rejected is not None:
            if chain.target and is_joining:
                return chain
            candidates = (
                _replacements(view, chain.members, shards, avoided) if is_optional else shards
            )
            eligible = [peer for peer in candidates if (peer.id, chain.owner) not in rejected]
            if len(chain.members) >= chain.replicas:  # only host diversity is missing
                used_hosts = {peer.host for peer in chain.members}
                eligible = [peer for peer in eligible if peer.host not in used_hosts]
            other = _pick_joining(chain.members, eligible, load, avoided) if is_joining else None
            return chain._replace(joining=other or joining)
        members = tuple(peer for peer in chain.members if peer.id != successor)
        if is_joining or (joining is None and len(members) < chain.replicas):
            joining = _pick_joining(members, shards, load, _last_resorts(view, members, avoided))
        return chain.repaired(members, joining)

    return view.map.with_chains(remove) if sender not in view.unreachable else view.map


def finish_catch_up(
    cluster_map: ClusterMap,
    sender: PeerId,
    replica: PeerId,
    chain_version: int,
    owners: Collection[ChainOwner],
) -> ClusterMap:
    """Return the cluster map after a replica has caught up with its predecessor.

    A joining replica becomes the tail of its chains, and the successor of a new primary ends the
    handoff. Either way, a move advances to its next stage.

    Only a replica that has every committed change may become a primary; otherwise a failover would lose
    acknowledged updates. `repair_chains` promotes only members of a chain, and this function is the
    only place where a joining replica becomes a member. The predecessor reports the catch-up only after
    its commits have begun to wait for the joining replica, so that replica cannot fall behind again. A
    report for an older chain version is ignored, because a joining replica starts over whenever its
    chain changes.

    For example, a slice has the chain [A, B] at version 12, and C is joining. B dies after it has
    reported that C is caught up, but before the leader handles the report. The leader first writes
    version 13 with the chain [A], in which C is still joining and needs a new snapshot from A. B's
    report names version 12 and changes nothing. If A dies too before C has caught up again, the slice
    is reported as lost, and C is not promoted.

    Args:
        cluster_map: The current map.
        sender: The replica that reported the catch-up.
        replica: Its successor.
        chain_version: The version under which it caught up; other chains are left alone.
        owners: The tables and runs that it caught up on.
    """

    def finish(chain: Chain) -> Chain:
        if chain.chain_version != chain_version or chain.owner not in owners:
            return chain
        order = [peer.id for peer in chain.all_members]
        if chain.joining is not None and order[-2:] == [sender, replica]:
            return chain._replace(members=chain.all_members, joining=None).toward_target()
        if chain.handoff and order[:2] == [sender, replica]:
            return chain._replace(handoff=False).toward_target()
        return chain

    return cluster_map.with_chains(finish)


def lost_chains(view: LeaderView, run: str) -> dict[tuple[Member, ...], int]:
    """Find the chains of a run whose replicas are all permanently lost.

    The result maps the members of each such chain to the number of slices that they held.
    """
    lost = Counter[tuple[Member, ...]]()
    for chain in view.map.chains_of_run(run):
        if all(_is_permanently_lost(view, peer) for peer in chain.members):
            lost[chain.members] += chain.slices
    return lost


def missing_replicas(view: LeaderView, run: str) -> set[PeerId]:
    """Return the peers that a run is waiting for, because their chains have no usable replica.

    A replica is usable if it is registered and the leader can reach it.
    """
    missing: set[PeerId] = set()
    for chain in view.map.chains_of_run(run):
        peers = [member.id for member in chain.members]
        if not any(is_registered(view, peer) and peer not in view.unreachable for peer in peers):
            missing.update(peers)
    return missing


def unreachable_replicas(view: LeaderView) -> set[PeerId]:
    """Return the peers that some run is waiting for, and that are registered but unreachable.

    See `missing_replicas`.
    """
    missing = {peer for run in view.map.runs for peer in missing_replicas(view, run)}
    return {p for p in missing if p in view.unreachable and is_registered(view, p)}


def _slice_counts(cluster_map: ClusterMap) -> Counter[Member]:
    """Return the number of slices that each peer holds."""
    load = Counter[Member]()
    for chain in cluster_map.chains:
        load.update(dict.fromkeys(chain.all_members, chain.slices))
    return load


def _avoided_by_owner(view: LeaderView) -> dict[ChainOwner, frozenset[Member]]:
    """Return the shards that each table and each run's scheduler should not be placed on.

    A scheduler avoids the same shards as the first table of its run.
    """
    tables = avoided_shards(view, view.map)
    return {ChainOwner("table", name): shards for name, shards in tables.items()} | {
        ChainOwner("run", name): tables.get(run.tables[0], frozenset())
        for name, run in view.map.runs.items()
        if run.chain
    }


def _behind_broken_link(view: LeaderView, tail: Member, shards: Sequence[Member]) -> list[Member]:
    """Return those ``shards`` to which a chain's ``tail`` cannot send a snapshot, as it is cut off."""
    if tail.id not in view.cut_off:
        return []
    links = view.broken_links
    return [s for s in shards if (tail.id, s.id) in links or (s.id, tail.id) in links]


def _last_resorts(
    view: LeaderView, members: Sequence[Member], avoided: Collection[Member]
) -> set[Member]:
    """Return the shards that should join a chain only if no other shard can.

    These are the ``avoided`` shards, and the shards that have a broken link to one of ``members``. If
    the shards with a broken link kept their priority, the chain would retry them forever although an
    avoided shard is reachable. The result is empty if no shard is avoided.
    """
    if not avoided:
        return set()
    ids = {peer.id for peer in members}
    ends = {end for link in view.broken_links if not ids.isdisjoint(link) for end in link}
    return {*avoided, *(p.member for p in view.present.values() if p.id in ends)}


def _replacements(
    view: LeaderView,
    members: Sequence[Member],
    shards: Sequence[Member],
    avoided: Collection[Member],
) -> list[Member]:
    """Return those ``shards`` that could take over from a chain member in ``avoided``.

    A replacement must be on a host that the chain does not use yet, and must not be one of the
    `_last_resorts`.
    """
    used_hosts = {peer.host for peer in members}
    unfit = _last_resorts(view, members, avoided)
    return [s for s in shards if s not in unfit and s.host not in used_hosts]


def _pick_joining(
    members: Sequence[Member],
    shards: Sequence[Member],
    load: Counter[Member],
    avoided: Collection[Member] = (),
) -> Member | None:
    """Return the best shard to add to a chain, or None if all ``shards`` are members already.

    A shard on a host that the chain does not use comes first, then a shard that is not avoided, and
    then the shard with the fewest slices.
    """
    used_hosts = {peer.host for peer in members}
    free = [peer for peer in shards if peer not in members]
    return min(
        free, key=lambda peer: (peer.host in used_hosts, peer in avoided, load[peer]), default=None
    )


def _trim_members(
    members: Sequence[Member], limit: int, avoided: Collection[Member]
) -> tuple[Member, ...]:
    """Shorten a chain to ``limit`` members.

    Members that share a host with an earlier member are removed first, then avoided members, and then
    members from the tail.
    """
    kept = list(members)
    while len(kept) > limit:
        colocated = [peer for i, peer in enumerate(kept) if peer.host in {o.host for o in kept[:i]}]
        kept.remove((colocated or [peer for peer in kept if peer in avoided] or kept)[-1])
    return tuple(kept)


def _is_permanently_lost(view: LeaderView, member: Member) -> bool:
    """Return True if a member is dead, has restarted, or exceeded the recovery timeout."""
    if is_registered(view, member.id):
        return member.id in view.unreachable and view.quiesced and member.id not in view.awaited
    if member.name in view.present:
        return True
    waited_for = view.suspects | view.awaited
    return member.id in view.removed or (view.quiesced and member.id not in waited_for)
