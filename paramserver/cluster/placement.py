"""Placement: the members that hold each slice of a new table, and the one that comes next. Pure.

Members are known by their places among all shards.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

BACKUP_FANOUT = 3
"""Members among which the backups of one primary are divided: with more the map would be too large."""


def assign(count: int, members: int) -> tuple[int, ...]:
    """Assign each of ``count`` slices a member's index, in contiguous and even blocks.

    So a worker exchanges one range of its flat buffer with each peer.
    """
    return tuple(i * members // count if count >= members else i for i in range(count))


def place(slices: int, hosts: Sequence[str], replicas: int) -> list[tuple[int, tuple[int, ...]]]:
    """Return the chains of a table's slices, each with the number of neighbors that have it.

    ``hosts`` has the host of each shard. A chain has ``replicas`` members if there are so many shards,
    the primary first. The slices of one primary have their backups on several others: if it dies, each
    of these takes over a share.
    """
    return [
        block
        for primary, count in Counter(assign(slices, len(hosts))).items()
        for block in _extend((primary,), count, hosts, replicas)
    ]


def _extend(
    chain: tuple[int, ...], count: int, hosts: Sequence[str], replicas: int
) -> Iterator[tuple[int, tuple[int, ...]]]:
    """Yield the chains that begin with ``chain``, for so many neighboring slices."""
    choices = candidates(chain, hosts)[:BACKUP_FANOUT] if len(chain) < replicas else []
    if not choices:
        yield count, chain
        return
    for choice, share in Counter(assign(count, len(choices))).items():
        yield from _extend((*chain, choices[choice]), share, hosts, replicas)


def candidates(chain: Sequence[int], hosts: Sequence[str]) -> list[int]:
    """Return the shards that may come next in a chain: on hosts of their own, if there are any.

    The first one is the last member's neighbor.
    """
    shards = len(hosts)
    after = [(chain[-1] + step) % shards for step in range(1, shards)]
    free = [shard for shard in after if shard not in chain]
    used = {hosts[shard] for shard in chain}
    return [shard for shard in free if hosts[shard] not in used] or free
