"""Static memory planning: buffers that are never live at the same time share memory.

The algorithm is greedy by size (Pisarchyk and Lee 2020, "Efficient memory management for deep
neural net inference"), and places each buffer in the lowest gap that is large enough.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

ALIGNMENT = 16
"""The alignment of buffer offsets, in float32 elements (64 bytes)."""


@dataclass(frozen=True, slots=True)
class LiveRange:
    """A buffer of `size` elements that is live from operation `first` through operation `last`."""

    size: int
    first: int
    last: int


def assign_offsets(buffers: Sequence[LiveRange]) -> tuple[list[int], int]:
    """Return each buffer's offset and the total memory size, both in elements.

    Two buffers overlap in memory only if their live ranges are disjoint.
    """
    offsets = [0] * len(buffers)
    placed: list[int] = []
    for index in sorted(range(len(buffers)), key=lambda index: -buffers[index].size):
        buffer = buffers[index]
        conflicts = [
            (offsets[other], offsets[other] + buffers[other].size)
            for other in placed
            if buffers[other].first <= buffer.last and buffer.first <= buffers[other].last
        ]
        offset = 0
        for start, end in sorted(conflicts):
            if start >= offset + buffer.size:
                break
            offset = max(offset, -(-end // ALIGNMENT) * ALIGNMENT)
        offsets[index] = offset
        placed.append(index)
    total = max((offsets[i] + buffers[i].size for i in placed), default=0)
    return offsets, total
