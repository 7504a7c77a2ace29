"""Tracks which rows of a slice have changed since a checkpoint, for the next increment. No I/O."""

from __future__ import annotations

import numpy as np

from paramserver.config import Keys

MAX_RECENT_KEYS = 1 << 15
"""The number of keys that are collected before their duplicates are removed, in about 1 ms."""
MAX_RECENT_UPDATES = 256
"""The number of updates after which duplicate keys are removed, even if the keys are few."""


class ChangedKeys:
    """The keys of one row store that updates have written or deleted.

    Only the recent keys are deduplicated, because sorting all of them would stall the event loop.

    Attributes:
        settled: The number of keys that are no longer recent, including their duplicates.
    """

    def __init__(self) -> None:
        self.settled = 0
        self._settled: list[Keys] = []
        self._recent: list[Keys] = []
        self._recent_count = 0

    def add(self, keys: Keys) -> None:
        """Record the distinct keys of one update."""
        keys = keys.copy()  # a view would keep its whole request in memory
        if len(keys) < MAX_RECENT_KEYS:
            self._recent.append(keys)
            self._recent_count += len(keys)
            if self._recent_count < MAX_RECENT_KEYS and len(self._recent) < MAX_RECENT_UPDATES:
                return
            keys = sort_distinct(np.concatenate(self._recent))
            if len(keys) < MAX_RECENT_KEYS // 2:
                self._recent = [keys]
                self._recent_count = len(keys)
                return
            self._recent = []
            self._recent_count = 0
        self._settled.append(keys)
        self.settled += len(keys)

    def arrays(self) -> list[Keys]:
        """Return the keys so far, as arrays that may overlap. Later updates do not change them."""
        return self._settled + self._recent


def sort_distinct(keys: Keys) -> Keys:
    """Sort ``keys`` in place, and return them without duplicates."""
    keys.sort()
    repeats = np.flatnonzero(keys[1:] == keys[:-1])
    return np.delete(keys, repeats) if len(repeats) else keys
