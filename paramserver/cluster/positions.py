"""Looks up a peer's chain positions in the cluster map."""

from __future__ import annotations

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.map import Chain, ClusterMap


def position_in(chain: Chain, me: PeerId) -> Position | None:
    """Return the position of peer ``me`` in a chain, or None if it is not in the chain."""
    order = [member.id for member in chain.all_members]
    if me not in order:
        return None
    depth = order.index(me)
    successor = order[depth + 1] if depth + 1 < len(order) else None
    if depth == len(chain.members):
        return Position(chain.chain_version, ReplicaRole.JOINING, depth=depth)
    role = ReplicaRole.BACKUP if depth else ReplicaRole.PRIMARY
    successor_joining = successor is not None and depth + 1 == len(chain.members)
    return Position(chain.chain_version, role, successor, successor_joining, depth, chain.handoff)


def positions_of(cluster_map: ClusterMap, table: str, me: PeerId) -> dict[int, Position]:
    """Return the position of peer ``me`` for each slice of ``table`` that it replicates, by index."""
    positions: dict[int, Position] = {}
    first = 0
    for chain in cluster_map.chains_of(table):
        position = position_in(chain, me)
        if position is not None:
            positions.update(dict.fromkeys(range(first, first + chain.slices), position))
        first += chain.slices
    return positions
