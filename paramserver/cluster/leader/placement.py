"""Initial placement of a new table's slices on shards, which are identified by index. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from paramserver.cluster.leader.balance import Layout, Replicas, merge

BACKUP_FANOUT = 3
"""Maximum number of shards that share the backups of one primary; this bounds the map's size."""
MAX_STRIPES = 32
"""The maximum number of ranges into which `interleave` divides a table, which bounds the map's size."""


def assign(count: int, members: int) -> tuple[int, ...]:
    """Return the owner of each of ``count`` slices, in contiguous blocks of nearly equal size.

    A worker then exchanges a single range of its flat buffer with each peer.
    """
    return tuple(i * members // count if count >= members else i for i in range(count))


def place(
    slices: int, hosts: Sequence[str], replicas: int, fanout: int = BACKUP_FANOUT
) -> list[tuple[int, tuple[int, ...]]]:
    """Choose the chains of a new table.

    The backups of each primary are spread over several shards, which split its load if it fails.

    Args:
        slices: The number of slices.
        hosts: The host of each shard.
        replicas: The chain length, capped at the number of shards.
        fanout: The most shards that share the backups of one primary.

    Returns:
        (slice count, chain) pairs in slice order. A chain lists shard indices, primary first.
    """
    return [
        block
        for primary, count in Counter(assign(slices, len(hosts))).items()
        for block in _extend((primary,), count, hosts, replicas, fanout)
    ]


def interleave(layout: Layout, stripes: int = MAX_STRIPES) -> Layout:
    """Reorder a table's chains, so that the primaries take turns along the table.

    Workers send a gradient from its end to its start, and need the weights in the opposite order. With
    one contiguous range per primary, all traffic would pass through one host's link at a time. The
    result has at most ``stripes`` ranges, but at least one for each primary.
    """
    chains: dict[int, list[Replicas]] = {}
    for slices, chain in layout:
        chains.setdefault(chain[0], []).extend([chain] * slices)
    turns = max(min(stripes, MAX_STRIPES) // len(chains), 1)
    numbered = [
        (turn, chain)
        for own in chains.values()
        for turn, chain in zip(assign(len(own), turns), own, strict=True)
    ]
    return merge([(1, chain) for _, chain in sorted(numbered, key=lambda item: item[0])])


def _extend(
    chain: tuple[int, ...], count: int, hosts: Sequence[str], replicas: int, fanout: int
) -> Iterator[tuple[int, tuple[int, ...]]]:
    """Yield the complete chains with the prefix ``chain`` for ``count`` consecutive slices."""
    choices = candidates(chain, hosts)[:fanout] if len(chain) < replicas else []
    if not choices:
        yield count, chain
        return
    for choice, share in Counter(assign(count, len(choices))).items():
        yield from _extend((*chain, choices[choice]), share, hosts, replicas, fanout)


def candidates(chain: Sequence[int], hosts: Sequence[str]) -> list[int]:
    """Return the shards that can extend a chain, restricted to unused hosts if there are any.

    They are in ring order, starting after the chain's tail.
    """
    shards = len(hosts)
    after = [(chain[-1] + step) % shards for step in range(1, shards)]
    free = [shard for shard in after if shard not in chain]
    used = {hosts[shard] for shard in chain}
    return [shard for shard in free if hosts[shard] not in used] or free
