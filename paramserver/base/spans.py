"""Half-open index ranges."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise


@dataclass(frozen=True, slots=True)
class Span:
    """A contiguous range ``[start, stop)`` of elements, examples or positions."""

    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def edges(self, parts: int) -> list[int]:
        """Return the ``parts + 1`` boundaries of the spans that `split` returns."""
        start = self.start
        length = len(self)
        return [start + length * part // parts for part in range(parts + 1)]

    def split(self, parts: int) -> tuple[Span, ...]:
        """Split into ``parts`` consecutive spans whose lengths differ by at most 1."""
        return tuple(Span(a, b) for a, b in pairwise(self.edges(parts)))
