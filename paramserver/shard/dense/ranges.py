"""The ranges of elements that a request moves, if it has only some of a table's tensors. No I/O.

A shard knows no tensors, so a client turns their names into `Ranges`. An update leaves the other
elements and their optimizer state as they are, as PyTorch does for a parameter without a gradient.

Every push still goes to every slice, and counts as one of its updates. So all tensors follow the same
schedule of learning rates, however the table is sliced. But Adam's bias correction must count only the
updates that a tensor has had. A slice therefore records how many each element has missed, as `Skips`.

For example, a slice has a tensor of 6 elements and one of 4. After ten pushes, of which three lacked
the second tensor, its skips are ``((6, 0), (4, 3))``. The next push is Adam's step 11 for the first
tensor, and step 8 for the second.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, pairwise

import numpy as np

from paramserver.base import Floats
from paramserver.errors import BadMessage, OutOfMemory, Rejected
from paramserver.shard.messages import MAX_RANGES, Ranges, Skips

Pairs = Sequence[tuple[int, int]]


def split(ranges: Ranges, sizes: Sequence[int]) -> list[Ranges]:
    """Divide a request's ``ranges`` among its slices, which have these ``sizes``.

    Each slice's ranges count from its own first element.

    Raises:
        BadMessage: The ranges are empty, out of order, adjacent, or beyond the slices.
    """
    if any(low >= high for low, high in pairwise(chain([-1], *ranges, [sum(sizes) + 1]))):
        raise BadMessage("the ranges of a request must ascend within its slices, with gaps")
    parts: list[list[tuple[int, int]]] = [[] for _ in sizes]
    bounds = [*accumulate(sizes, initial=0)]
    at = 0
    for start, stop in ranges:
        while start < stop:
            while bounds[at + 1] <= start:
                at += 1
            end = min(stop, bounds[at + 1])
            parts[at].append((start - bounds[at], end - bounds[at]))
            start = end
    return [*map(tuple, parts)]


def count(ranges: Pairs) -> int:
    """Return the number of elements in ``ranges``."""
    return sum([stop - start for start, stop in ranges])


def expand(values: Floats, ranges: Ranges, size: int) -> Floats:
    """Return an array of ``size`` elements that has ``values`` in its ``ranges``, and zeros elsewhere.

    Raises:
        OutOfMemory: The array could not be allocated.
    """
    try:
        whole = np.zeros(size, np.float32)  # large gaps are never touched, and so take no memory
    except MemoryError:
        raise OutOfMemory(f"this peer cannot allocate {size * 4} bytes for a push") from None
    taken = 0
    for start, stop in ranges:
        whole[start:stop] = values[taken : taken + stop - start]
        taken += stop - start
    return whole


def unite(first: Ranges | None, second: Ranges | None) -> Ranges | None:
    """Return the elements that are in ``first`` or in ``second``. None stands for all elements."""
    if first is None or second is None:
        return None
    united: list[tuple[int, int]] = []
    for start, stop in sorted(first + second):
        if united and start <= united[-1][1]:
            united[-1] = united[-1][0], max(united[-1][1], stop)
        else:
            united.append((start, stop))
    return tuple(united)


def intersect(first: Pairs, second: Pairs) -> list[tuple[int, int]]:
    """Return the elements that are in both ``first`` and ``second``, which ascend."""
    common = ((max(a, c), min(b, d)) for a, b in first for c, d in second)
    return [(start, stop) for start, stop in common if start < stop]


def require_few_edges(skips: Skips, *pushed: Ranges | None) -> None:
    """Raise `Rejected` if updates of the ``pushed`` ranges could divide a slice into too many parts.

    This bounds its skips, which must fit in a message. No table has that many tensors.
    """
    edges = {*accumulate([length for length, _ in skips])}
    for ranges in pushed:
        edges.update(*ranges or ())
    if len(edges) > MAX_RANGES + 1:
        raise Rejected(f"pushes may divide a slice into at most {MAX_RANGES:,} ranges")


def runs(skips: Skips, used: Pairs, size: int) -> Iterator[tuple[int, int, int, bool]]:
    """Cut a slice of ``size`` elements where its ``skips`` change, and at the edges of the ``used``.

    Yields:
        The start and the stop of each part, the updates that it has missed, and whether it is used.
    """
    edges = [*chain(*used), size]
    passed = start = 0
    for length, missed in skips or ((size, 0),):
        end = start + length
        while start < end:
            while edges[passed] <= start:
                passed += 1
            stop = min(edges[passed], end)
            yield start, stop, missed, passed % 2 == 1
            start = stop


def skips_after(parts: Iterable[tuple[int, int, int, bool]]) -> Skips:
    """Return a slice's skips after the update whose `runs` are ``parts``."""
    skips: list[tuple[int, int]] = []
    for start, stop, before, is_used in parts:
        missed = before if is_used else before + 1
        if skips and skips[-1][1] == missed:
            skips[-1] = skips[-1][0] + stop - start, missed
        else:
            skips.append((stop - start, missed))
    return tuple(skips) if any(missed for _, missed in skips) else ()


def are_valid(skips: Skips, size: int, updates: int) -> bool:
    """Return True if a slice of ``size`` elements may have these skips after so many ``updates``."""
    fits = all(length > 0 and 0 <= missed <= updates for length, missed in skips)
    covered = sum([length for length, _ in skips])
    return fits and len(skips) <= MAX_RANGES + 1 and (not skips or covered == size)
