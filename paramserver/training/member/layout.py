"""How a collective is divided: its arrays into chunks, and its parts among the workers. No I/O.

Every worker must get the same results, so these are pure functions of values that all workers share.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate, groupby, pairwise, product
from typing import NamedTuple

from paramserver.base import Span
from paramserver.cluster import Member
from paramserver.config import MIN_SPREAD_BYTES, subtrees
from paramserver.shard import STORAGE_TYPES
from paramserver.shard.reducer.messages import MAX_CHUNK_SIZE, FloatType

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
    sizes: tuple[int, ...], dtypes: tuple[FloatType, ...], workers: int, hosts: int, apart: int = 0
) -> ChunkLayout:
    """Cut arrays of these sizes and types into chunks, for ``workers`` and reducers on ``hosts``.

    The last ``apart`` arrays share no chunk with the others.
    """
    widths = [STORAGE_TYPES[dtype].itemsize for dtype in dtypes]
    total_bytes = sum(size * width for size, width in zip(sizes, widths, strict=True))
    # Two workers on two hosts send equally many bytes, whichever host adds a chunk.
    if total_bytes < MIN_SPREAD_BYTES or max(workers, hosts) <= 2:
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
            spans += _cut(Span(start, end), workers, spread)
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


def _cut(elements: Span, workers: int, hosts: int) -> list[Span]:
    """Cut the elements of one type into chunks that can be divided evenly among ``hosts``.

    More chunks overlap sending with receiving better, and spread over more shards, but each costs two
    requests. So their number grows with the square root of the size, within the limits on their size.
    No computation hides the round trip of the last chunks, so those are halved if they are large.
    """
    total = len(elements)
    usual = min(-(-total // USUAL_CHUNK_SIZE), CHUNKS_PER_WORKER * workers)
    count = max(math.isqrt(total // CHUNK_OVERHEAD), usual, -(-total // MAX_CHUNK_SIZE))
    chunks = [*elements.split(-(-count // hosts) * hosts)]
    last = max(hosts, 2)
    if len(chunks) > last and len(chunks[-1]) > USUAL_CHUNK_SIZE:
        chunks[-last:] = Span(chunks[-last].start, elements.stop).split(2 * last)
    return chunks


def addresses_by_host(reducers: Iterable[Member]) -> list[list[str]]:
    """Return the addresses of the reducers on each host."""
    hosts: dict[str, list[str]] = {}
    for reducer in reducers:
        hosts.setdefault(reducer.host, []).append(reducer.address)
    return [*hosts.values()]


def reducer_of(turn: int, hosts: Sequence[Sequence[str]]) -> str:
    """Return the address of a chunk's reducer, chosen round-robin by host and then within the host."""
    addresses = hosts[turn % len(hosts)]
    return addresses[turn // len(hosts) % len(addresses)]


def merged_shares(shares: Sequence[int], initial: int) -> list[int]:
    """Return each worker's number of microbatches, if the workers merge theirs into one part each.

    Workers without microbatches are left out, and the list is empty if the run does not merge.

    A worker that merges sends one sum, and can overlap that with its whole backward pass. The total
    then depends on the shares, so a run merges only if it has left its ``initial`` number of
    microbatches.
    """
    if sum(shares) == initial:
        return []
    return [share for share in shares if share]


def parts_of(rank: int, shares: Sequence[int], live: Sequence[int], parts: int) -> list[int]:
    """Return the numbers of the parts, such as microbatches, that a worker computes in a collective.

    They are its own parts, plus its share of the parts of evicted workers.

    Args:
        rank: The worker.
        shares: The microbatches of each rank in the plan.
        live: The ranks that have not been evicted, in order.
        parts: The number of parts in the collective.
    """
    own = _deal(range(parts), shares)
    if len(live) == len(shares):
        return [*own[rank]]
    orphans = sorted(part for other, theirs in own.items() if other not in live for part in theirs)
    left = [shares[other] for other in live]
    if not any(left):  # only workers without microbatches have survived
        left = [1] * len(live)
    taken = _deal(orphans, left)[live.index(rank)]
    return sorted([*own[rank], *taken])


def _deal(parts: Sequence[int], shares: Sequence[int]) -> dict[int, Sequence[int]]:
    """Divide parts in proportion to shares. Large shares come first, which needs fewer subtrees."""
    order = sorted(range(len(shares)), key=lambda rank: -shares[rank])
    total = sum(shares)
    ends = accumulate((shares[rank] for rank in order), initial=0)
    edges = pairwise(-(-end * len(parts) // total) for end in ends)
    return {rank: parts[start:stop] for rank, (start, stop) in zip(order, edges, strict=True)}


def first_subtree(remaining: Iterable[int], parts: int) -> Span | None:
    """Return the next range of parts that a worker should compute as one sum, or None if it is done.

    That is the largest subtree at the start of ``remaining``, which lists the worker's unfinished parts
    in ascending order. ``parts`` is the number of parts in the collective.
    """
    for _, run in groupby(enumerate(remaining), key=lambda item: item[1] - item[0]):
        numbers = [part for _, part in run]
        return subtrees(Span(numbers[0], numbers[-1] + 1), parts)[0]
    return None
