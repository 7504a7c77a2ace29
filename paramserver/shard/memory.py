"""Allocates a shard's arrays, and reuses their memory.

One rule says who owns a shard's arrays: an array is not overwritten while anybody else refers to it.
A reader, such as a reply, a replication message or a checkpoint, simply keeps the array or a view of
it. There is nothing to release, so a mistake can cost a copy, but cannot corrupt data.

- Weights, gradients and solver vectors are written once. Their memory returns to its `ArrayPool` when
  the last reference is gone.
- Optimizer state is updated in place. Its readers get views from `tracked_view`, and the next update
  moves to new arrays if such a view still exists.

The rule extends to other processes on this host. The transport passes the arrays that are in
`paramserver.rpc.tcp.arena` by reference, and refers to each for as long as its receiver does.

For example, a shard answers a pull with 16 MiB of weights, of which the socket takes 4 MiB at once. Two
updates then replace these weights. Neither can get their memory from the pool, because the transport
still has a view of it. The third update may, if the reply has been sent by then.

The body of a request is not the shard's array: it belongs to the transport. See
`paramserver.shard.dense.sums.HeldBody`.
"""

from __future__ import annotations

import weakref

import numpy as np

from paramserver.base import Floats, uninitialized
from paramserver.errors import OutOfMemory
from paramserver.rpc import ARENA

MIN_POOLED_SIZE = 1 << 15
"""The size, in elements, of the smallest array that an `ArrayPool` reuses (128 KiB).

From this size on, the C allocator may return a freed array's pages to the operating system.
"""


def allocate(size: int, shared: bool = False) -> Floats:
    """Return an uninitialized float32 array of ``size`` elements.

    If ``shared`` is True, the transport can pass the array by reference to processes on this host.

    Raises:
        OutOfMemory: The allocation failed.
    """
    try:
        return ARENA.allocate(size) if shared else uninitialized(size)
    except MemoryError as error:
        raise OutOfMemory(
            f"this peer cannot allocate {size * 4} more bytes: start another shard to spread the slices"
        ) from error


def allocate_resident(size: int, shared: bool = False) -> Floats:
    """Return a zeroed array like `allocate`, whose pages have all been touched.

    Page faults cost several times as much as a copy, so this function takes them in advance.
    """
    array = allocate(size, shared)
    array.fill(0)
    return array


class ArrayBase:
    """Returns an array's memory to a pool once the array and all its views are garbage collected.

    It serves as the array's NumPy ``base``. Its ``memory`` is appended to the list ``free``, unless
    that list already has ``capacity`` arrays.
    """

    __slots__ = ("__array_interface__", "__weakref__", "_capacity", "_free", "_memory")

    def __init__(self, memory: Floats, free: list[Floats], capacity: float) -> None:
        self._memory = memory
        self._free = free
        self._capacity = capacity
        self.__array_interface__ = memory.__array_interface__

    def __del__(self) -> None:
        if len(self._free) < self._capacity:
            self._free.append(self._memory)


def tracked_view(array: Floats, views: set[object]) -> Floats:
    """Return a view of ``array``, and track in the set ``views`` whether it is still in use.

    The set has an entry for as long as the result, or any view of the result, exists.
    """
    base = ArrayBase(array, [], 0)
    views.add(weakref.ref(base, views.discard))
    return np.asarray(base)


class ArrayPool:
    """Allocates arrays on the event loop, in the memory of earlier arrays that are no longer in use.

    Writing to newly allocated memory takes three times as long, because of page faults.

    Attributes:
        capacity: The number of unused arrays of each size that are kept.
        reserve: Extra arrays by size, allocated in advance to replace those that a checkpoint holds.
        shared: True to allocate arrays that other processes on this host can read in place.
    """

    def __init__(self, capacity: float = 0) -> None:
        self.capacity = capacity
        self.reserve: dict[int, list[Floats]] = {}
        self.shared = False
        self._free: dict[tuple[int, bool], list[Floats]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._free.values()))

    def empty(self, size: int) -> Floats:
        """Return an uninitialized array of ``size`` elements, or raise `OutOfMemory`."""
        free = self._free.setdefault((size, self.shared), [])
        unused = free or self.reserve.get(size)
        memory = unused.pop() if unused else allocate(size, self.shared)
        if size < MIN_POOLED_SIZE:
            return memory
        return np.asarray(ArrayBase(memory, free, self.capacity))

    def copy(self, values: Floats) -> Floats:
        """Return a copy of an array, or raise `OutOfMemory`."""
        copy = self.empty(values.size)
        copy[:] = values
        return copy
