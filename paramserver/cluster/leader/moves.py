"""The leader's rebalancing logic: starts moves of slices between live shards. No I/O.

`paramserver.cluster.leader.balance` chooses each move, and
`paramserver.cluster.leader.failover.finish_catch_up` advances it. The cluster map holds the whole state
of a move, so a new leader continues the move. See `docs/concepts/replication.md` for the protocol.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from itertools import groupby

from paramserver.base import PeerId
from paramserver.cluster.leader.admission import BSP_VERSIONS, avoided_shards
from paramserver.cluster.leader.balance import merge, next_move
from paramserver.cluster.leader.view import LeaderView, available_shards, shards_for
from paramserver.cluster.map import ClusterMap
from paramserver.cluster.map_entries import Chain
from paramserver.config import ITEMSIZE, TableSpec
from paramserver.coordination import Member
from paramserver_kernels.optimizer import state_count

MAX_MOVE_BYTES = 24 * 1024 * 1024
"""The largest snapshot that one move may need. Updates wait while a new primary sends it."""
MAX_MOVES = 2
"""Maximum number of moves in flight, each in another table."""
MAX_SPLITS = 16
"""Moves leave adjacent blocks that have the same members. These are merged when the table is balanced,
or earlier if there are this many of them.
"""
MIN_LINK_BACKOFF = 15.0
"""Seconds for which moves avoid a link after its first failure."""


class BrokenLinks:
    """Remembers failed replication links, so that a move does not undo their repair.

    Trying a link again stalls its chain if it is still broken, so each failure doubles the wait.
    """

    def __init__(self) -> None:
        self._backoffs: dict[tuple[PeerId, PeerId], tuple[float, float]] = {}  # (end, duration)

    def record(self, sender: PeerId, successor: PeerId, now: float) -> None:
        """Record that ``sender`` cannot replicate to ``successor`` at ``now``, in seconds."""
        end, duration = self._backoffs.get((sender, successor), (now, MIN_LINK_BACKOFF / 2))
        if end <= now:
            self._backoffs[sender, successor] = now + 2 * duration, 2 * duration

    def current(self, peers: Collection[PeerId], now: float) -> frozenset[tuple[PeerId, PeerId]]:
        """Return the links to avoid at ``now``, and forget those of peers that are gone."""
        self._backoffs = {
            link: backoff
            for link, backoff in self._backoffs.items()
            if all(peer in peers for peer in link)
        }
        return frozenset(link for link, (end, _) in self._backoffs.items() if now < end)


def rebalance(view: LeaderView) -> ClusterMap:
    """Return the cluster map with one more move started, or ``view.map`` itself if none is due.

    No move starts while a shard's health is in doubt or a chain is being repaired. A table also waits
    if its next move would need a broken link. No move involves a table's `avoided_shards` or vacated
    hosts: `paramserver.cluster.leader.failover.repair_chains` first takes the table's replicas off
    those.
    """
    shards = available_shards(view)
    in_doubt = not view.quiesced or view.suspects
    if in_doubt or any(s.id in view.unconfirmed for s in shards):
        return view.map
    available = set(shards)
    chains = view.map.distinct_chains
    busy = [c for c in chains if c.in_transition and not available.isdisjoint(c.all_members)]
    if len(busy) >= MAX_MOVES or not all(chain.target for chain in busy):
        return view.map
    avoided_by = avoided_shards(view, view.map)
    for (kind, name), same in groupby(chains, key=lambda chain: chain.owner):
        own = [*same]
        receivers = [s for s in shards_for(view, own[0].owner) if s not in avoided_by.get(name, ())]
        usable = set(receivers)
        if kind == "table" and all(
            not chain.in_transition and usable.issuperset(chain.members) for chain in own
        ):
            changed = _advance(own, view.map.tables[name].spec, receivers, view.map.revision + 1)
            if changed is not None and not any(_needs_broken_link(view, c) for c in changed):
                cluster_map = view.map.with_table_chains(name, changed)
                fits = len(json.dumps(cluster_map.dump())) <= view.max_map_bytes
                return cluster_map if fits else view.map
    return view.map


def _needs_broken_link(view: LeaderView, chain: Chain) -> bool:
    """Return True if a chain is being moved and includes two peers whose replication link failed."""
    peers = {member.id for member in chain.all_members} if chain.target else set()
    return any(peers.issuperset(link) for link in view.broken_links)


def _advance(
    chains: Sequence[Chain], spec: TableSpec, shards: Sequence[Member], revision: int
) -> list[Chain] | None:
    """Return a table's chains after the next step of rebalancing, or None if nothing is due.

    The step either starts a move, or merges adjacent chains that have the same members.
    """
    if chains[0].slices == 1 == len(chains):
        return None
    index = {shard: i for i, shard in enumerate(shards)}
    layout = merge([(c.slices, tuple(index[member] for member in c.members)) for c in chains])
    versions = BSP_VERSIONS if spec.consistency == "bsp" else 1
    slice_bytes = spec.bounds[1] * ITEMSIZE * (versions + state_count(spec.optimizer.name))
    # The leader does not know how many rows a slice has, and pushes wait during its handoff.
    max_slices = 1 if spec.rows else max(MAX_MOVE_BYTES // slice_bytes, 1)
    move = next_move(layout, [s.host for s in shards], max_slices)
    splits = len(chains) - len(layout)
    if move is None or splits >= MAX_SPLITS:
        return _merge_equal(chains, revision) if splits else None
    by_slice = [chain._replace(slices=1) for chain in chains for _ in range(chain.slices)]
    target = tuple(shards[i] for i in move.target)
    chain = by_slice[move.start]._replace(
        slices=move.stop - move.start, chain_version=revision, target=target
    )
    joining = next((member for member in target if member not in chain.members), None)
    by_slice[move.start : move.stop] = [
        chain._replace(joining=joining) if joining is not None else chain.toward_target()
    ]
    return by_slice


def _merge_equal(chains: Sequence[Chain], revision: int) -> list[Chain]:
    """Give adjacent chains that have the same members the same chain version, ``revision``.

    The cluster map can then store them as a single block.
    """
    groups = [[*same] for _, same in groupby(chains, key=lambda chain: chain.members)]
    return [
        chain._replace(chain_version=revision) if len(group) > 1 else chain
        for group in groups
        for chain in group
    ]
