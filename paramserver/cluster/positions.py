"""A member's positions: where the map puts it in the chains of all slices that it holds."""

from __future__ import annotations

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.map import Chain, ClusterMap


def position_in(chain: Chain, me: PeerId) -> Position | None:
    """Return a member's position in a chain, None if it has none there."""
    order = [one.id for one in chain.all]
    if me not in order:
        return None
    at = order.index(me)
    successor = order[at + 1] if at + 1 < len(order) else None
    if at == len(chain.members):
        return Position(chain.chain_version, ReplicaRole.FILLING, depth=at)
    standing = ReplicaRole.BACKUP if at else ReplicaRole.PRIMARY
    fills = successor is not None and at + 1 == len(chain.members)
    return Position(chain.chain_version, standing, successor, fills, at)


def positions_of(placed: ClusterMap, table: str, me: PeerId) -> dict[int, Position]:
    """Return a member's position in the chain of each slice of a table that it holds."""
    found: dict[int, Position] = {}
    first = 0
    for chain in placed.chains_of(table):
        position = position_in(chain, me)
        if position is not None:
            found.update(dict.fromkeys(range(first, first + chain.slices), position))
        first += chain.slices
    return found
