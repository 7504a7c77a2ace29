"""Array allocation and buffer pooling for a shard."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from paramserver.base import Floats, aligned
from paramserver.errors import OutOfMemory

MIN_RECYCLED_SIZE = 1 << 15
"""The size, in elements, of the smallest array that a `Recycler` reuses (128 KiB).

From this size on, the C allocator may return a freed array's pages to the operating system.
"""
MAX_RECYCLED = 6
"""The number of unused arrays of each size that a `Recycler` keeps by default.

Six arrays hold the weights and the Adam state of two slices.
"""


def allocate(size: int) -> Floats:
    """Return an uninitialized, aligned float32 array of ``size`` elements.

    Raises:
        OutOfMemory: The allocation failed.
    """
    try:
        return aligned(size)
    except MemoryError as error:
        raise OutOfMemory(
            f"this peer cannot allocate {size * 4} more bytes: start another shard to spread the slices"
        ) from error


def copy_array(values: Floats) -> Floats:
    """Return an aligned copy of an array.

    Raises:
        OutOfMemory: The allocation failed.
    """
    copy = allocate(values.size)
    copy[:] = values
    return copy


def allocate_resident(size: int) -> Floats:
    """Return a zeroed array like `allocate`, whose pages have all been touched.

    Page faults cost several times as much as a copy, so this function takes them in advance.
    """
    array = allocate(size)
    array.fill(0)
    return array


class Recycler:
    """Allocates arrays, reusing the memory of earlier arrays that were garbage collected.

    Writing to newly allocated memory takes three times as long, because of page faults. Unlike the
    arrays of a `BufferPool`, these arrays need not be released explicitly. Up to ``capacity`` unused
    arrays of each size are kept.
    """

    def __init__(self, capacity: float = MAX_RECYCLED) -> None:
        self._capacity = capacity
        self._free: dict[int, list[Floats]] = {}

    def empty(self, size: int) -> Floats:
        """Return an uninitialized, aligned array of ``size`` elements, or raise `OutOfMemory`."""
        if size < MIN_RECYCLED_SIZE:
            return allocate(size)
        free = self._free.setdefault(size, [])
        return np.asarray(_Loan(free.pop() if free else allocate(size), free, self._capacity))

    def copy(self, values: Floats) -> Floats:
        """Return an aligned copy of an array, or raise `OutOfMemory`."""
        copy = self.empty(values.size)
        copy[:] = values
        return copy


class _Loan:
    """Owns the memory of a recycled array, and puts it back on the free list when it is collected.

    NumPy keeps this object alive as the ``base`` of the array and of all its views.
    """

    def __init__(self, memory: Floats, free: list[Floats], capacity: float) -> None:
        self._memory, self._free, self._capacity = memory, free, capacity
        self.__array_interface__ = memory.__array_interface__

    def __del__(self) -> None:
        if len(self._free) < self._capacity:
            self._free.append(self._memory)


class BufferPool:
    """A pool of one table's unused slice buffers, keeping up to ``capacity`` of each size.

    Attributes:
        reserve: Extra buffers by size, allocated in advance to replace those that a checkpoint pins.
    """

    def __init__(self) -> None:
        self.capacity = 0
        self.reserve: dict[int, list[Floats]] = {}
        self._free: dict[int, list[Floats]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._free.values()))

    def acquire(self, sizes: Iterable[int]) -> list[Floats]:
        """Return one uninitialized array per element count in ``sizes``.

        Raises:
            OutOfMemory: An allocation failed; the pool is unchanged.
        """
        arrays: list[Floats] = []
        reused: list[Floats] = []
        try:
            for size in sizes:
                free = self._free.get(size) or self.reserve.get(size)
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

    def copy(self, values: Floats) -> Floats:
        """Return a copy of ``values``, in a preallocated buffer if one of that size is available."""
        if not (reserved := self.reserve.get(values.size)):
            return copy_array(values)
        copy = reserved.pop()
        copy[:] = values
        return copy

    def release(self, array: Floats) -> None:
        """Give an array back to the pool. Nothing may read the array afterward."""
        free = self._free.setdefault(array.size, [])
        if len(free) < self.capacity:
            free.append(array)
