"""A static plan of buffers: those that are not needed at the same time share memory.

Source: Pisarchyk and Lee 2020, "Efficient memory management for deep neural net inference": greedy by
size, the offset the lowest gap that is large enough.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

ALIGNMENT = 16
"""Elements: the buffers of a full minibatch begin at multiples of 64 bytes."""


@dataclass(frozen=True, slots=True)
class LiveRange:
    """A buffer of ``size`` elements, needed from the step ``first`` to the step ``last``."""

    size: int
    first: int
    last: int


def assign_offsets(buffers: Sequence[LiveRange]) -> tuple[list[int], int]:
    """Return each buffer's offset, and the size of the memory that holds all, in elements.

    Two buffers overlap only if no step needs both.
    """
    offsets = [0] * len(buffers)
    placed: list[int] = []
    for index in sorted(range(len(buffers)), key=lambda index: -buffers[index].size):
        one = buffers[index]
        beside = [
            (offsets[other], offsets[other] + buffers[other].size)
            for other in placed
            if buffers[other].first <= one.last and one.first <= buffers[other].last
        ]
        offset = 0
        for start, end in sorted(beside):
            if start >= offset + one.size:
                break
            offset = max(offset, -(-end // ALIGNMENT) * ALIGNMENT)
        offsets[index] = offset
        placed.append(index)
    total = max((offsets[i] + buffers[i].size for i in placed), default=0)
    return offsets, total
