"""The elements of a table that a call moves, if it concerns only some of its arrays."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise

import numpy as np

from paramserver.base import Floats
from paramserver.shard.messages import Ranges


class ElementSelection:
    """Some ranges of a table's elements. Their values are *packed*: one range follows the other.

    Args:
        ranges: Pairs ``(start, stop)`` with ascending starts. They may be empty, touch or overlap.

    Attributes:
        size: The number of selected elements.
    """

    def __init__(self, ranges: Iterable[tuple[int, int]]) -> None:
        self._starts: list[int] = []
        self._stops: list[int] = []
        for start, stop in ranges:
            if self._stops and start <= self._stops[-1]:
                self._stops[-1] = max(self._stops[-1], stop)
            elif start < stop:
                self._starts.append(start)
                self._stops.append(stop)
        lengths = [stop - start for start, stop in zip(self._starts, self._stops, strict=True)]
        self._offsets = [*accumulate(lengths, initial=0)]
        self.size = self._offsets[-1]

    def position(self, element: int) -> int:
        """Return the number of selected elements before ``element``."""
        count = bisect_right(self._starts, element)
        return self._offsets[count] - max(self._stops[count - 1] - element, 0) if count else 0

    def within(self, start: int, stop: int) -> Ranges:
        """Return the ranges for a request whose slices have the elements ``[start, stop)``."""
        inside = range(bisect_right(self._stops, start), bisect_left(self._starts, stop))
        return tuple(
            [
                (max(self._starts[i], start) - start, min(self._stops[i], stop) - start)
                for i in inside
            ]
        )

    def part(self, packed: Floats, start: int, stop: int) -> memoryview:
        """Return the bytes in ``packed`` that belong to the elements ``[start, stop)``."""
        return packed[self.position(start) : self.position(stop)].data.cast("B")

    def slices(self, bounds: Sequence[int]) -> list[int]:
        """Return the slices with a selected element; if none has one, the first, to learn its step."""
        edges = pairwise(map(self.position, bounds))
        return [index for index, (low, high) in enumerate(edges) if low < high] or [0]


class Gradient:
    """A user's gradient, as finite float32 arrays that follow each other in a push's body.

    Large arrays are the user's own, because joining them would take as long as sending them.

    Attributes:
        pieces: The one-dimensional arrays.
        selection: The elements that they are for, or None for all.
    """

    __slots__ = ("_ends", "pieces", "selection")

    def __init__(self, pieces: list[Floats], selection: ElementSelection | None = None) -> None:
        self.pieces = pieces
        self.selection = selection
        self._ends = [*accumulate(map(len, pieces))] if len(pieces) > 1 else None

    def joined(self) -> Floats:
        """Return the values as one array, which is a copy only if there are several pieces."""
        return self.pieces[0] if self._ends is None else np.concatenate(self.pieces)

    def body(self, start: int, stop: int) -> list[memoryview]:
        """Return the bytes for the table's elements ``[start, stop)``, without a copy."""
        if self.selection is not None:
            start = self.selection.position(start)
            stop = self.selection.position(stop)
        ends = self._ends
        if ends is None:
            return [self.pieces[0][start:stop].data.cast("B")]
        body = []
        for at in range(bisect_right(ends, start), bisect_left(ends, stop) + 1):
            piece = self.pieces[at]
            first = ends[at] - len(piece)
            body.append(piece[max(start - first, 0) : stop - first].data.cast("B"))
        return body
