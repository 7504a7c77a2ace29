"""The memory of a shard's arrays: what is reserved, and what is spare."""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.base.arrays import Floats, aligned
from paramserver.errors import OutOfMemory


def reserve(size: int) -> Floats:
    """Return a new array of ``size`` elements, uninitialized.

    Raises:
        OutOfMemory
    """
    try:
        return aligned(size)
    except MemoryError as error:
        raise OutOfMemory(
            f"this peer has no memory for {size * 4} more bytes: start another shard, so that each "
            "holds less"
        ) from error


def copied(values: Floats) -> Floats:
    """Return a copy of an array, in memory of its own.

    Raises:
        OutOfMemory
    """
    copy = reserve(values.size)
    copy[:] = values
    return copy


class BufferPool:
    """Arrays of one table's slices that are not in use: ``most`` of each size."""

    def __init__(self) -> None:
        self.most = 0
        self._free: dict[int, list[Floats]] = {}

    def __repr__(self) -> str:
        return f"<BufferPool: {len(self)} arrays>"

    def __len__(self) -> int:
        return sum(map(len, self._free.values()))

    def take(self, sizes: Iterable[int]) -> list[Floats]:
        """Return arrays of so many elements, uninitialized; all or none.

        Raises:
            OutOfMemory
        """
        taken: list[Floats] = []
        spares: list[Floats] = []
        try:
            for size in sizes:
                free = self._free.get(size)
                if free:
                    spares.append(free.pop())
                    taken.append(spares[-1])
                else:
                    taken.append(reserve(size))
        except OutOfMemory:
            for array in spares:
                self.give(array)
            raise
        return taken

    def give(self, array: Floats) -> None:
        """Take an array that is not read any more."""
        free = self._free.setdefault(array.size, [])
        if len(free) < self.most:
            free.append(array)
