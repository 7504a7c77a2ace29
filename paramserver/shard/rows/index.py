"""A hash index from keys to slots, which looks up a whole array of keys at a time. No I/O.

A *slot* is the position of a row in its store. The index uses linear probing, and holds only 4-byte
slot numbers, because the store already has the key of each slot. An entry whose slot was reused for
another key no longer matches, and acts as a tombstone. Deleting a row therefore needs no work here.

The index grows by incremental rehashing, as in Redis. All slices of a table fill up at about the same
time, so rehashing each in one go would stall the shard.
"""

from __future__ import annotations

import secrets

import numpy as np
import numpy.typing as npt

from paramserver.config import Keys

Slots = npt.NDArray[np.intp]

MISSING = 0
"""The slot number that a lookup returns for an unknown key. This slot never holds a row."""
MIN_CAPACITY = 64
REHASH_LOAD = 0.4
"""The load factor at which rehashing into a larger table starts."""
MAX_LOAD = 0.6
"""The load factor at which rehashing must be complete."""
REHASH_RATE = 8
"""The number of entries that are moved to the larger table for each key that is added."""
_WINDOW = np.arange(1, 9)[:, np.newaxis]
"""The offsets after a collision that a lookup probes together, once at most `FEW_KEYS` are left."""
FEW_KEYS = 200
"""The number of unresolved keys up to which a lookup probes all of `_WINDOW` in each pass.

For so few keys, NumPy's overhead per pass outweighs the cost of the extra probes.
"""


class _Table:
    """An open-addressing table with room for ``entries`` at a load factor of `REHASH_LOAD`."""

    def __init__(self, entries: int) -> None:
        bits = (max(int(entries / REHASH_LOAD), MIN_CAPACITY) - 1).bit_length()
        self.cells = np.zeros(1 << bits, np.uint32)
        self.used = 0
        self._shift = np.uint64(64 - bits)
        # Keys are a public function of ids, which may come from an adversary.
        self._factor = np.uint64(secrets.randbits(64) | 1)

    def _positions(self, keys: Keys) -> Slots:
        return (keys * self._factor >> self._shift).view(np.intp)

    def find(self, keys: Keys, stored: Keys) -> Slots:
        positions = self._positions(keys)
        slots = self.cells.take(positions).astype(np.intp)
        (pending,) = np.logical_and(slots, stored.take(slots) != keys).nonzero()
        positions = positions.take(pending)
        while len(pending) > FEW_KEYS:
            positions += 1
            slots[pending] = probed = self.cells.take(positions, mode="wrap").astype(np.intp)
            (left,) = np.logical_and(probed, stored.take(probed) != keys.take(pending)).nonzero()
            pending = pending.take(left)
            positions = positions.take(left)
        while len(pending):
            window = self.cells.take(positions + _WINDOW, mode="wrap")
            # At most one slot has the key, so a match beyond an empty cell is right as well.
            matches = window * (stored.take(window) == keys.take(pending))
            slots[pending] = found = np.maximum.reduce(matches)
            if np.count_nonzero(found) == len(found):
                break
            goes_on = (found == MISSING) & (np.minimum.reduce(window) != MISSING)
            pending = pending[goes_on]
            positions = positions[goes_on] + len(_WINDOW)
        return slots

    def insert(self, keys: Keys, slots: Slots) -> None:
        cells = self.cells
        positions = self._positions(keys)
        self.used += len(slots)
        left = slots.astype(np.uint32)
        while len(left):
            held = cells.take(positions, mode="wrap")
            held += left * (held == MISSING)
            cells.put(positions, held, mode="wrap")  # of several keys for a free cell, one wins
            (lost,) = (cells.take(positions, mode="wrap") != left).nonzero()
            positions = positions.take(lost) + 1
            left = left.take(lost)


class KeyIndex:
    """Maps keys to the slots that hold their rows.

    The index does not store keys. Its methods take the array ``stored``, in which ``stored[slot]`` is
    the key of that slot.
    """

    def __init__(self) -> None:
        self._table = _Table(0)
        self._next: _Table | None = None
        self._moved = 1  # the slots below this one are in `_next`

    def find(self, keys: Keys, stored: Keys) -> Slots:
        """Return the slot of each key, or `MISSING`."""
        return self._table.find(keys, stored)

    def reserve(self, count: int, stored: Keys) -> None:
        """Make room for ``count`` more keys, in time proportional to ``count``.

        Raises:
            MemoryError: A larger table could not be allocated; the index is unchanged.
        """
        load = (self._table.used + count) / len(self._table.cells)
        if load <= REHASH_LOAD:
            return
        entries = len(stored) + count
        if (
            self._next is None
            or self._next.used + entries > MAX_LOAD * len(self._next.cells) + self._moved
        ):
            self._next = _Table(entries + entries // 2)
            self._moved = 1
        stop = (
            len(stored) if load > MAX_LOAD else min(self._moved + REHASH_RATE * count, len(stored))
        )
        self._next.insert(stored[self._moved : stop], np.arange(self._moved, stop))
        self._moved = stop
        if stop == len(stored):
            self._table = self._next
            self._next = None

    def insert(self, keys: Keys, slots: Slots) -> None:
        """Add distinct keys that are not in the index yet. Call `reserve` first."""
        self._table.insert(keys, slots)
        if self._next is not None:
            reused = slots < self._moved
            if reused.any():
                self._next.insert(keys[reused], slots[reused])
