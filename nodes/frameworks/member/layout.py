"""How a collective is divided: its arrays into chunks, and its parts among the workers. No I/O.

Every worker must get the same results, so these are pure functions of values that all workers share.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate, groupby, pairwise, product
from typing import NamedTuple

from paramserver.base import Span
from paramserver.config import MIN_SPREAD_BYTES, subtrees
from paramserver.coordination import Member
from paramserver.shard import STORAGE_TYPES
from paramserver.shard.reducer.messages import MAX_CHUNK_SIZE, FloatType, GroupSubtree

CHUNK_OVERHEAD = 1 << 17
"""The fixed cost of one more chunk, as the elements that take as long to transfer and add."""
USUAL_CHUNK_SIZE = 1 << 19
CHUNKS_PER_WORKER = 5
"""Chunks exceed this many elements (2 MiB) only if there are this many of them for each worker."""
NEGLIGIBLE_SHARE = 1 / 16
"""A chunk with at most this fraction of a host's share of the bytes is not cut to even out the load."""


class ChunkLayout(NamedTuple):
    """The chunks of a collective's concatenated arrays. Chunk 0 gathers bytes, and so is empty.

    The arrays are concatenated type by type, in the order of `STORAGE_TYPES`, and a chunk has one type.
    The chunks are numbered by their last array, which is about the order in which they become ready.

    Attributes:
        arrays: The elements of each array.
        chunks: The elements of each chunk.
        pieces: For each chunk, the (array, start, stop) ranges of which it consists.
        chunks_of: For each array, the chunks that hold a piece of it.
        array_types: The type of each array.
        chunk_types: The type of each chunk.
        turns: For each chunk, its place in the order in which the hosts take them; see `reducer_of`.
    """

    arrays: list[Span]
    chunks: list[Span]
    pieces: list[list[tuple[int, int, int]]]
    chunks_of: list[list[int]]
    array_types: Sequence[FloatType]
    chunk_types: list[FloatType]
    turns: list[int]


@lru_cache(maxsize=16)
def layout_of(
    sizes: tuple[int, ...],
    dtypes: tuple[FloatType, ...],
    workers: int,
    hosts: int,
    apart: int = 0,
    limit: int = 0,
    unit: int = 1,
) -> ChunkLayout:
    """Cut arrays of these sizes and types into chunks, for ``workers`` and reducers on ``hosts``.

    The last ``apart`` arrays share no chunk with the others. Unless ``limit`` is 0, no chunk has more
    elements than that. A ``unit`` above 1 is for a single compressed array: the chunks are multiples
    of it, and are spread however small they are, because the array was compressed for a slow link.
    """
    widths = [STORAGE_TYPES[dtype].itemsize for dtype in dtypes]
    total_bytes = sum(size * width for size, width in zip(sizes, widths, strict=True))
    # Two workers on two hosts send equally many bytes, whichever host adds a chunk.
    if (total_bytes < MIN_SPREAD_BYTES and unit == 1) or max(workers, hosts) <= 2:
        hosts = 1
    arrays = [Span(0, 0)] * len(sizes)
    spans: list[Span] = []
    end = 0
    cut = len(sizes) - apart
    for dtype, group in product(STORAGE_TYPES, (range(cut), range(cut, len(sizes)))):
        start = end
        for index in group:
            if dtypes[index] == dtype:
                arrays[index] = Span(end, end + sizes[index])
                end += sizes[index]
        if end > start:
            shares = hosts * (end - start) * STORAGE_TYPES[dtype].itemsize / total_bytes
            spread = min(math.ceil(shares / NEGLIGIBLE_SHARE), hosts)
            spans += _cut(Span(start, end), workers, spread, limit or MAX_CHUNK_SIZE)
    if unit > 1:
        edges = sorted({end, *(span.start // unit * unit for span in spans)})
        spans = [Span(*pair) for pair in pairwise(edges)]
    stops = [span.stop for span in spans]
    pieces: list[list[tuple[int, int, int]]] = [[] for _ in spans]
    for index, array in enumerate(arrays):
        start = array.start
        while start < array.stop:
            position = bisect_right(stops, start)
            stop = min(stops[position], array.stop)
            pieces[position].append((index, start - array.start, stop - array.start))
            start = stop
    layout = ChunkLayout(arrays, [Span(0, 0)], [[]], [[] for _ in sizes], dtypes, ["float32"], [0])
    for position in sorted(range(len(spans)), key=lambda position: pieces[position][-1]):
        indices = [index for index, _, _ in pieces[position]]
        for index in indices:
            layout.chunks_of[index].append(len(layout.chunks))
        layout.chunks.append(spans[position])
        layout.pieces.append(pieces[position])
        layout.chunk_types.append(dtypes[indices[0]])
        layout.turns.append(1 + position)
    return layout


def _cut(elements: Span, workers: int, hosts: int, limit: int) -> list[Span]:
    """Cut the elements of one type into chunks that can be divided evenly among ``hosts``.

    More chunks overlap sending with receiving better, and spread over more shards, but each costs a
    request. So their number grows with the square root of the size, within the limits on their size.
    No computation hides the round trip of the last chunks, so those are halved if they are large.
    """
    total = len(elements)
    usual = min(-(-total // USUAL_CHUNK_SIZE), CHUNKS_PER_WORKER * workers)
    count = max(math.isqrt(total // CHUNK_OVERHEAD), usual, -(-total // min(limit, MAX_CHUNK_SIZE)))
    chunks = [*elements.split(-(-count // hosts) * hosts)]
    last = max(hosts, 2)
    if len(chunks) > last and len(chunks[-1]) > USUAL_CHUNK_SIZE:
        chunks[-last:] = Span(chunks[-last].start, elements.stop).split(2 * last)
    return chunks


def reducers_by_host(reducers: Sequence[Member]) -> dict[str, list[int]]:
    """Return the positions in ``reducers`` of those on each host."""
    hosts: dict[str, list[int]] = {}
    for position, reducer in enumerate(reducers):
        hosts.setdefault(reducer.host, []).append(position)
    return hosts


def reducer_of(turn: int, hosts: dict[str, list[int]], host: str | None = None) -> int:
    """Return the position of a chunk's reducer, chosen round-robin by host and then within the host.

    With ``host``, the result is that host's aggregator for the chunk. On the reducer's own host, that
    is the reducer itself.
    """
    positions = hosts[host or [*hosts][turn % len(hosts)]]
    return positions[turn // len(hosts) % len(positions)]


def merged_shares(shares: Sequence[int], hosts: Sequence[int], initial: int) -> list[int]:
    """Return each worker's number of microbatches, if the workers merge theirs into one part each.

    The workers are in the order of their parts, and those without microbatches are left out. The list
    is empty if the run does not merge.

    A worker that merges sends one sum, and can overlap that with its whole backward pass. The total
    then depends on the shares, so a run merges only if it has left its ``initial`` number of
    microbatches.
    """
    if sum(shares) == initial:
        return []
    order = _order([min(share, 1) for share in shares], hosts)
    return [shares[rank] for rank in order if shares[rank]]


class Deal(NamedTuple):
    """How a plan divides the parts of a collective, such as microbatches, if no worker is evicted.

    Attributes:
        shares: The proportion of each rank.
        hosts: The host of each rank.
        own: The parts of each rank.
        groups: The parts of each host that has any, in order. They are consecutive.
    """

    shares: Sequence[int]
    hosts: Sequence[int]
    own: dict[int, range]
    groups: list[Span]


def deal(parts: int, shares: Sequence[int], hosts: Sequence[int]) -> Deal:
    """Divide a number of parts among the ranks of a plan, in proportion to their shares."""
    order = _order(shares, hosts)
    ends = accumulate((shares[rank] for rank in order), initial=0)
    total = sum(shares)
    edges = pairwise(-(-end * parts // total) for end in ends)
    own = {rank: range(*pair) for rank, pair in zip(order, edges, strict=True)}
    stops = {hosts[rank]: own[rank].stop for rank in order if own[rank]}
    groups = [Span(*pair) for pair in pairwise([0, *stops.values()])]
    return Deal(shares, hosts, own, groups)


def _order(shares: Sequence[int], hosts: Sequence[int]) -> list[int]:
    """Return the ranks in the order in which they get their parts, which is host by host.

    Large shares come first, both of hosts and within a host, because that needs fewer subtrees.
    """
    of_host = Counter[int]()
    for share, host in zip(shares, hosts, strict=True):
        of_host[host] += share
    ranks = range(len(shares))
    return sorted(ranks, key=lambda rank: (-of_host[hosts[rank]], hosts[rank], -shares[rank]))


def parts_of(rank: int, dealt: Deal, live: Sequence[int]) -> list[int]:
    """Return the numbers of the parts that a worker computes in a collective.

    They are its own parts, plus its share of the parts of evicted workers. ``live`` has the ranks that
    have not been evicted, in order.
    """
    own = dealt.own
    if len(live) == len(own):
        return [*own[rank]]
    orphans = sorted(part for other, theirs in own.items() if other not in live for part in theirs)
    left = [dealt.shares[other] for other in live]
    if not any(left):  # only workers without microbatches have survived
        left = [1] * len(live)
    taken = deal(len(orphans), left, [dealt.hosts[other] for other in live]).own[live.index(rank)]
    return sorted([*own[rank], *orphans[taken.start : taken.stop]])


def first_subtree(remaining: Iterable[int], groups: Sequence[Span]) -> GroupSubtree | None:
    """Return the next parts that a worker should compute as one sum, or None if it is done.

    That is the largest subtree at the start of ``remaining``, which lists the worker's unfinished parts
    in ascending order. ``groups`` divides the collective's parts; see `GroupSubtree`.
    """
    for _, run in groupby(enumerate(remaining), key=lambda item: item[1] - item[0]):
        numbers = [part for _, part in run]
        position = bisect_right(groups, numbers[0], key=lambda group: group.stop)
        group = groups[position]
        stop = min(numbers[-1] + 1, group.stop)
        first = subtrees(Span(numbers[0] - group.start, stop - group.start), len(group))[0]
        return GroupSubtree(first.start, first.stop, len(group), position, len(groups))
    return None
