"""Chooses the moves that spread a table evenly over shards, which are identified by index. No I/O.

Every move takes slices from a shard that has at least two more than their receiver, and never so many
that the receiver ends up with more slices than the giver. Primaries are balanced first, and backups
only by moves that leave the primaries alone. So each move lowers (sum of squared primary counts, sum of
squared replica counts) in lexicographic order, which rules out oscillation. No move reduces the number
of hosts that a chain spans.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

Replicas = tuple[int, ...]
"""The shards of a chain, primary first."""
Layout = Sequence[tuple[int, Replicas]]
"""A table's (slice count, chain) pairs in slice order."""
Options = Callable[[Replicas, int], Iterable[tuple[int, Replicas]]]
"""A function that lists the ways in which a shard can receive a place in a chain. For each way, it
yields the shard that gives up that place and the resulting chain.
"""


class Move(NamedTuple):
    """A change that assigns the chain ``target`` to the slices ``[start, stop)``.

    These slices all have the same chain before the move.
    """

    start: int
    stop: int
    target: Replicas


def next_move(layout: Layout, hosts: Sequence[str], limit: int) -> Move | None:
    """Return the best move toward an even spread, or None if the table is balanced.

    Args:
        layout: The table's chains.
        hosts: The host of each shard.
        limit: The maximum number of slices to move.
    """
    layout = merge(layout)
    primaries = [0] * len(hosts)
    held = [0] * len(hosts)
    for slices, chain in layout:
        primaries[chain[0]] += slices
        for shard in chain:
            held[shard] += slices
    surplus = -(-sum(held) // len(hosts)) + 1

    def keeps_hosts(chain: Replicas, target: Replicas) -> bool:
        return len({hosts[shard] for shard in target}) >= len({hosts[shard] for shard in chain})

    def as_primary(chain: Replicas, receiver: int) -> Iterator[tuple[int, Replicas]]:
        fullest = sorted(chain, key=lambda shard: -min(held[shard], surplus))
        for replaced in [receiver] if receiver in chain else fullest:
            target = (receiver, *(shard for shard in chain if shard != replaced))
            if keeps_hosts(chain, target):
                yield chain[0], target
                return

    def as_backup(chain: Replicas, receiver: int) -> Iterator[tuple[int, Replicas]]:
        if receiver not in chain:
            for donor in chain[1:]:
                target = (*(shard for shard in chain if shard != donor), receiver)
                if keeps_hosts(chain, target):
                    yield donor, target

    return _best_move(layout, primaries, as_primary, limit) or _best_move(
        layout, held, as_backup, limit
    )


def _best_move(layout: Layout, counts: Sequence[int], options: Options, limit: int) -> Move | None:
    """Return the move that evens out ``counts``, the slices per shard, at the lowest cost."""
    if max(counts) - min(counts) < 2:
        return None
    low = sum(counts) // len(counts)
    high = -(-sum(counts) // len(counts))
    emptiest = sorted(range(len(counts)), key=counts.__getitem__)
    ranked: list[tuple[tuple[int, ...], Move]] = []
    start = 0
    for i, (slices, chain) in enumerate(layout):
        before = layout[i - 1][1] if i else ()
        after = layout[i + 1][1] if i + 1 < len(layout) else ()
        outsider = next(([s] for s in emptiest if s not in chain and any(options(chain, s))), [])
        for receiver in dict.fromkeys((*chain, *before, *after, *outsider)):
            for donor, target in options(chain, receiver):
                has = counts[donor]
                gets = counts[receiver]
                if has - gets < 2:
                    continue
                surplus = next((has - share for share in (high, low) if has > share), slices)
                needed = next((share - gets for share in (low, high) if gets < share), slices)
                size = min(slices, limit, (has - gets) // 2, surplus, needed)
                for first, near, far in ((0, before, after), (slices - size, after, before)):
                    other = far if size == slices else chain
                    cost = (
                        max(gets, low - 1),  # all shards below their share are equally urgent
                        -min(has, high + 1),
                        receiver not in chain,  # it needs a copy
                        _boundaries(near[:1], chain[:1], target[:1], other[:1]),
                        _boundaries(near, chain, target, other),
                        # Between two donors, the receiver's range can grow in both directions.
                        not any(s not in (donor, receiver) and counts[s] > high for s in near[:1]),
                    )
                    ranked.append((cost, Move(start + first, start + first + size, target)))
        start += slices
    return min(ranked)[1] if ranked else None


def _boundaries(left: Replicas, old: Replicas, new: Replicas, right: Replicas) -> int:
    """Return how many entries the cluster map gains if a range of slices moves to another chain.

    The range moves from the chain ``old`` to the chain ``new``, and ``left`` and ``right`` are the
    chains of its neighbors. Adjacent ranges with the same chain share one entry (a block), so the
    result may be negative.
    """
    neighbors = left, right
    return neighbors.count(old) - neighbors.count(new)


def merge(layout: Layout) -> Layout:
    """Join adjacent ranges that have the same chain."""
    return [
        (sum(slices for slices, _ in same), chain)
        for chain, same in groupby(layout, key=lambda block: block[1])
    ]


def after_move(layout: Layout, move: Move) -> Layout:
    """Return a table's assignment of slices to chains as it will be once ``move`` is complete."""
    chains = [chain for slices, chain in layout for _ in range(slices)]
    chains[move.start : move.stop] = [move.target] * (move.stop - move.start)
    return [(len([*same]), chain) for chain, same in groupby(chains)]


def balanced(layout: Layout, hosts: Sequence[str]) -> Layout:
    """Apply `next_move` repeatedly until the table is balanced, and return the final layout."""
    slices = sum(slices for slices, _ in layout)
    while (move := next_move(layout, hosts, slices)) is not None:
        layout = after_move(layout, move)
    return layout
