"""Stores the records of one sparse table in one slice, by key. No I/O.

A record is a float32 vector that holds a row's weights and optimizer state. A record whose first
value is NaN means "no row", both in the store and in every block that is read from it or written to
it. This is unambiguous, because no stored weight is ever NaN.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.config import KEY_BYTES, Keys, RowBlock, put_rows
from paramserver.errors import OutOfMemory
from paramserver.operating_system import prefer_huge_pages
from paramserver.shard.rows.index import MISSING, KeyIndex, Slots

Mask = npt.NDArray[np.bool_]

INDEX_BYTES = 16
"""The estimated bytes per row of the hash index. The actual number is between 10 and 20."""
MAX_SLOTS = (1 << 32) - 1
MIN_MAPPED_BYTES = 1 << 20
MIN_HUGE_PAGES_BYTES = 4 << 20
"""The size from which an array asks for huge pages, because TLB misses would slow random access."""
HUGE_PAGE_BYTES = 2 << 20
MAX_UNUSED = 1 / 8
"""The fraction of slots that deleted rows may leave empty before new rows start to reuse them."""
SEARCH_SLOTS = 1 << 16
"""The number of slots that `RowStore.lowest_keys` examines at a time, which fit in a core's cache."""
MAX_REMEMBERED_KEYS = 1 << 16
"""The maximum number of keys for which a store caches its last lookup.

The cache helps because a push often has the same keys as the pull before it.
"""


def is_absent(records: Floats) -> Mask:
    """Return a mask of the ``records``, float32 [n, width], that mark a missing or deleted row."""
    return np.isnan(records[:, 0])


class _GrowingArray:
    """An array that can grow along its first axis.

    On Linux, a large array grows by remapping its memory instead of copying it. That works only if no
    view of ``array`` is alive, so callers must not keep one.
    """

    def __init__(self, dtype: npt.DTypeLike, *shape: int) -> None:
        self.array: npt.NDArray[Any] = np.zeros((1, *shape), dtype)
        self._memory: mmap.mmap | None = None

    def reserve(self, length: int, used: int) -> None:
        """Grow the array to at least ``length`` items, keeping its first ``used`` items."""
        if length <= len(self.array):
            return
        dtype = self.array.dtype
        shape = (max(length, 2 * used), *self.array.shape[1:])
        size = dtype.itemsize * math.prod(shape)
        if huge := size >= MIN_HUGE_PAGES_BYTES:
            size += -size % HUGE_PAGE_BYTES
        # Small pages would stay small, so the array is copied when it first asks for huge ones.
        memory = None if huge and len(self._memory or b"") < MIN_HUGE_PAGES_BYTES else self._memory
        if memory is not None and self._remap(memory, size):
            return
        memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE) if size >= MIN_MAPPED_BYTES else None
        array = np.empty(shape, dtype) if memory is None else _view(memory, dtype, shape[1:])
        array[:used] = self.array[:used]
        self.array = array
        self._memory = memory

    def _remap(self, memory: mmap.mmap, size: int) -> bool:
        dtype = self.array.dtype
        shape = self.array.shape[1:]
        del self.array
        try:
            memory.resize(size)
        except BufferError, SystemError:  # a view is alive, or the system has no mremap
            return False
        finally:
            self.array = _view(memory, dtype, shape)
        return True


def _view(memory: mmap.mmap, dtype: np.dtype[Any], shape: tuple[int, ...]) -> npt.NDArray[Any]:
    if len(memory) >= MIN_HUGE_PAGES_BYTES:
        prefer_huge_pages(memory)
    items = len(memory) // dtype.itemsize
    return np.frombuffer(memory, dtype, items - items % math.prod(shape)).reshape(-1, *shape)


class RowStore:
    """A hash map from keys to records of ``width`` float32 values. Its length is the number of rows.

    Each record is in a numbered *slot*. Which slot a row gets depends on the history of this replica,
    so it must never affect a result.
    """

    def __init__(self, width: int) -> None:
        self.width = width
        self.row_bytes = KEY_BYTES + 4 * width + INDEX_BYTES
        self._keys = _GrowingArray(np.uint64)
        self._records = _GrowingArray(np.float32, width)
        self._records.array[MISSING] = np.nan
        self._index = KeyIndex()
        self._found: tuple[bytes, Slots] | None = None
        self._end = 1  # the slots from here on have never been used
        self._rows = self._reserved = 0
        self._reuse_at = self._sweep_at = 1

    def __len__(self) -> int:
        return self._rows

    def __repr__(self) -> str:
        return f"<RowStore of {self._rows} x {self.width} in {self._end} slots>"

    def find(self, keys: Keys) -> Slots:
        """Return the slot of each key, or `MISSING` for a key that has no slot.

        The caller must not modify the result, which is valid until the next `write`.
        """
        if len(keys) > MAX_REMEMBERED_KEYS:
            return self._index.find(keys, self._keys.array)
        wanted = keys.tobytes()  # faster to compare than an array
        found = self._found  # read once, because the applier's thread may look up other keys
        if found is None or found[0] != wanted:
            found = self._found = wanted, self._index.find(keys, self._keys.array)
        return found[1]

    def take(self, slots: Slots) -> Floats:
        """Return a copy of the records in slots, float32 [n, width]."""
        return np.asarray(self._records.array.take(slots, axis=0))

    def keys(self) -> Keys:
        """Return a copy of all stored keys, unsorted.

        It may include the keys of deleted rows.
        """
        return self._keys.array[1 : self._end].copy()

    def lowest_keys(self, start: int, count: int) -> Keys:
        """Return, unsorted, at least the ``count`` lowest keys from ``start`` on that have a record.

        The store has no order, so this method passes over all keys, but it copies only a few.
        """
        found = [np.empty(0, np.uint64)]
        size = 0
        low = np.uint64(start)
        high = ~np.uint64(0)
        for first in range(1, self._end, SEARCH_SLOTS):
            keys = self._keys.array[first : min(first + SEARCH_SLOTS, self._end)]
            slots = np.flatnonzero((keys >= low) & (keys <= high)) + first
            slots = slots[~is_absent(self._records.array[slots, :1])]
            found.append(self._keys.array.take(slots))
            size += len(slots)
            if size > 2 * count:
                lowest = np.partition(np.concatenate(found), count - 1)[:count]
                found = [lowest]
                size = count
                high = lowest[-1]
        return np.concatenate(found)

    def reserve(self, count: int) -> None:
        """Allocate room for ``count`` new keys, so that the `write` that adds them cannot fail.

        Raises:
            OutOfMemory: An allocation failed; no row was changed.
        """
        if count <= self._reserved:
            return
        try:
            if self._end + count > MAX_SLOTS:
                raise MemoryError
            self._keys.reserve(self._end + count, self._end)
            self._records.reserve(self._end + count, self._end)
            self._index.reserve(count, self._keys.array[: self._end])
        except MemoryError, OSError:
            raise OutOfMemory(
                f"this peer cannot allocate {count} more rows beside the {self._rows} of a slice: "
                "start another shard to spread the slices"
            ) from None
        self._reserved = count

    def write(self, block: RowBlock, slots: Slots, current: Floats | None = None) -> None:
        """Replace, add or delete the rows of a block.

        Args:
            block: The new records.
            slots: What `find` returns for its keys.
            current: What `take` returns for these slots, if the caller has it.
        """
        keys, records = block
        absent = is_absent(records)
        before = np.count_nonzero(is_absent(self.take(slots) if current is None else current))
        if not before:
            put_rows(self._records.array, slots, records)
        else:
            new = np.flatnonzero((slots == MISSING) & ~absent)
            self.reserve(len(new))
            # Write the existing slots first, so that `_add` does not take one of them for unused.
            # Records whose key has no slot land in the slot `MISSING`, which is then reset.
            put_rows(self._records.array, slots, records)
            self._records.array[MISSING] = np.nan
            if len(new):
                self._add(keys.take(new), records.take(new, axis=0))
        self._rows += int(before - np.count_nonzero(absent))

    def _add(self, keys: Keys, records: Floats) -> None:
        slots = self._unused_slots(len(keys))
        self._found = None
        start = self._end
        self._end = self._end + len(keys) - len(slots)
        slots = np.concatenate((slots, np.arange(start, self._end)))
        self._keys.array[slots] = keys
        put_rows(self._records.array, slots, records)
        self._index.insert(keys, slots)
        self._reserved -= len(keys)

    def _unused_slots(self, count: int) -> Slots:
        """Return up to ``count`` slots of deleted rows, for reuse.

        The result is empty if so few slots are unused that a search is not worthwhile; see
        `MAX_UNUSED`.
        """
        slots = np.empty(0, np.intp)
        if self._end - 1 - self._rows <= MAX_UNUSED * self._end:
            return slots
        start = self._reuse_at
        length = 2 * count
        left = self._end - 1
        while len(slots) < count and left:
            start = start if start < self._end else 1
            stop = min(start + min(length, left), self._end)
            found = np.flatnonzero(is_absent(self._records.array[start:stop])) + start
            slots = np.concatenate((slots, found[: count - len(slots)]))
            length = 2 * length
            left = left - (stop - start)
            start = stop
        self._reuse_at = int(slots[-1]) + 1 if len(slots) else start
        return slots

    def sweep(self, count: int, is_expired: Callable[[Floats], Mask]) -> None:
        """Delete the expired rows among the next ``count`` slots.

        Each call continues where the previous call stopped, and wraps around after the last slot.
        """
        start = self._sweep_at
        stop = min(self._sweep_at + count, self._end)
        # Wrap now: if rows are added before each call, a later check would never see the end.
        self._sweep_at = stop if stop < self._end else 1
        records = self._records.array[start:stop]
        expired = is_expired(records) & ~is_absent(records)
        records[expired, 0] = np.nan
        self._rows -= int(np.count_nonzero(expired))
