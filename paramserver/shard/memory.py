"""The memory of a shard's arrays: what is reserved, and what is spare."""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.base.arrays import Floats, aligned
from paramserver.errors import OutOfMemory


def allocate(size: int) -> Floats:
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


def copy_array(values: Floats) -> Floats:
    """Return a copy of an array, in memory of its own.

    Raises:
        OutOfMemory
    """
    copy = allocate(values.size)
    copy[:] = values
    return copy


class BufferPool:
    """Arrays of one table's slices that are not in use: ``capacity`` of each size."""

    def __init__(self) -> None:
        self.capacity = 0
        self._free: dict[int, list[Floats]] = {}

    def __repr__(self) -> str:
        return f"<BufferPool: {len(self)} arrays>"

    def __len__(self) -> int:
        return sum(map(len, self._free.values()))

    def acquire(self, sizes: Iterable[int]) -> list[Floats]:
        """Return arrays of so many elements, uninitialized; all or none.

        Raises:
            OutOfMemory
        """
        arrays: list[Floats] = []
        reused: list[Floats] = []
        try:
            for size in sizes:
                free = self._free.get(size)
                if free:
                    reused.append(free.pop())
                    arrays.append(reused[-1])
                else:
                    arrays.append(allocate(size))
        except OutOfMemory:
            for array in reused:
                self.release(array)
            raise
        return arrays

    def release(self, array: Floats) -> None:
        """Take an array that is not read any more."""
        free = self._free.setdefault(array.size, [])
        if len(free) < self.capacity:
            free.append(array)
