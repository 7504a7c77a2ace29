"""Chooses the shards that the cluster does without while links between its peers are broken. No I/O.

Every worker and driver needs every primary, and every replica needs its successor. It is therefore not
enough to repair the chains that use a broken link: both ends would still be primaries of other slices,
and the workers on neither host could complete a step. So one end of each broken link is *cut off*. A
shard that is cut off loses all its replicas, as if it had failed, and a worker stays out of a run whose
primaries it cannot reach.

For example, hosts a, b and c each have a shard and a worker, and the link between b and c breaks. The
leader cuts off c's shard, which leaves all slices on a and b. The workers of a and b reach both, and go
on. Once the link works again, c receives new replicas, and its worker rejoins.

The peers report their broken links in their registrations, for as long as the links stay broken; see
`paramserver.peer.broken_links`. So a new leader arrives at the same choice.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from paramserver.base import PeerId
from paramserver.cluster.leader.view import LeaderView
from paramserver.coordination import Member, MemberInfo


def with_cut_off_shards(view: LeaderView, leader_host: str) -> LeaderView:
    """Return ``view`` with ``broken_links`` and ``cut_off`` filled in from the peers' reports.

    One end of each broken link is chosen to be cut off. A shard that is cut off must give up its
    replicas, so that the remaining peers can reach all slices.
    """
    links = _reported_links(view, leader_host)
    if not links:
        return view
    others: dict[Member, set[Member]] = {}
    for one, other in links:
        others.setdefault(one, set()).add(other)
        others.setdefault(other, set()).add(one)

    def remaining(role: str, losers: Collection[Member]) -> bool:
        peers = view.present.values()
        return any(role in peer.roles and peer.member not in losers for peer in peers)

    needed = {peer.member for peer in view.present.values() if peer.driver}
    losers = _losers(view, others, needed)
    if not remaining("worker", losers):
        needed |= {peer.member for peer in view.present.values() if "worker" in peer.roles}
        losers = _losers(view, others, needed)
    shards = [member for member in losers if "shard" in view.present[member.name].roles]
    unusable = losers | {p.member for p in view.present.values() if p.id in view.unreachable}
    return replace(
        view,
        broken_links=view.broken_links | {(one.id, other.id) for one, other in links},
        cut_off=frozenset(shard.id for shard in shards if remaining("shard", unusable)),
    )


def hidden_from(view: LeaderView, leader_host: str) -> set[PeerId]:
    """Return the unreachable peers that a leader on another host might be able to use.

    The result is empty unless a shard on the leader's own host is cut off. In that case the cluster
    loses both ends of a broken link: the shard that is cut off, and the peer that the leader cannot
    reach. The leader therefore steps down.
    """
    if all(view.present[shard.name].host != leader_host for shard in view.cut_off):
        return set()
    return {peer.id for peer in view.present.values() if peer.id in view.unreachable}


def _reported_links(view: LeaderView, leader_host: str) -> list[tuple[Member, Member]]:
    """Return the (peer, shard) pairs in which the peer reports that it cannot connect to the shard.

    A shard that the leader cannot reach is out of use anyway, so its links are left out. Its reports
    about the leader's own host do count, because that host may be the faulty one.
    """

    def has_failed(peer: MemberInfo) -> bool:
        return "shard" in peer.roles and peer.id in view.unreachable

    return [
        (peer.member, shard.member)
        for peer in view.present.values()
        for shard in map(view.present.get, peer.unreachable)
        if shard is not None and shard is not peer and not has_failed(shard)
        if not has_failed(peer) or shard.host == leader_host
    ]


def _losers(
    view: LeaderView, others: Mapping[Member, Collection[Member]], needed: Collection[Member]
) -> set[Member]:
    """Choose the peers to stop using, so that all remaining peers can reach each other.

    ``others`` maps each peer to the peers with which it has a broken link.

    A peer stays unless it has a broken link to one that stays and ranks higher. In order of importance,
    a peer ranks higher if:

    - it has lost fewer hosts, so that one faulty host cannot displace several healthy ones;
    - it is on the host of a ``needed`` peer, or is one;
    - it is a shard that the leader reaches;
    - it holds replicas or is a reducer, so that a choice is not reversed;
    - it has made a report. A peer that has not may have lost the coordinator too, and must not be left
      with the last replica of a slice.
    """
    needed_hosts = {peer.host for peer in needed}
    holders = {member for chain in view.map.chains for member in chain.members}
    holders.update(view.map.reducing_shards)

    def rank(peer: Member) -> tuple[int | str, ...]:
        # Within a host, each peer fails by itself.
        lost = {other.name if other.host == peer.host else other.host for other in others[peer]}
        return (
            len(lost),
            peer.host not in needed_hosts,
            peer not in needed,
            "shard" not in view.present[peer.name].roles,
            peer.id in view.unreachable,
            peer not in holders,
            not view.present[peer.name].unreachable,
            peer.name,
        )

    kept: set[Member] = set()
    for peer in sorted(others, key=rank):
        if kept.isdisjoint(others[peer]):
            kept.add(peer)
    return others.keys() - kept
