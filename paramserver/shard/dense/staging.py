"""Gradient sums that a worker has sent to a replica ahead of the push that refers to them. No I/O.

A worker *stages* the sums of a slice at its primary as soon as the backward pass has finished them.
The rest of the gradient is still unknown then, and may turn out to contain NaN. So a staged sum is
only stored. It becomes part of the step when the worker's `PushSums` names its token, which the worker
sends only once its whole gradient is finite. Staging thus changes when the bytes travel, and nothing
else: the shard treats the push as if its body had just arrived, and may drop staged sums at any time.

For example, a worker stages slices 3 and 2 of step 7, and then finds an infinity in slice 1, or dies.
It sends no push, so no slice counts its microbatch. Another worker computes the microbatch, and the
staged sums are dropped when sums of step 8 arrive.

A worker also stages a compressed push at a backup on its own host. The primary can then refer to the
push in its replication message, instead of sending it back over the link by which it came.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from paramserver.base import Floats, PeerId
from paramserver.cluster import STAGED_COPIES, TableEntry
from paramserver.shard.memory import ArrayPool

MIN_CHARGE = 256
"""A body counts as at least this many elements, which covers the memory of its bookkeeping."""
MAX_SIZES = 8
"""The number of different body sizes whose memory is kept for reuse."""


class _Staged(NamedTuple):
    step: int
    token: int
    body: Floats


class Staging:
    """The staged sums of one table on one shard, at most one body per slice, worker and step.

    They take at most twice the memory of the table's weights.
    """

    def __init__(self, entry: TableEntry) -> None:
        self.attempt = entry.attempt
        self._room = STAGED_COPIES * max(entry.spec.size, MIN_CHARGE)
        self._step = 0
        self._bodies: dict[tuple[int, PeerId, int], _Staged] = {}
        self._copies = ArrayPool(math.inf)
        self._sizes: set[int] = set()

    def put(self, index: int, worker: PeerId, step: int, token: int, body: Floats) -> bool:
        """Store a copy of a worker's sums for slice ``index``; return False if there is no room.

        Raises:
            OutOfMemory: The copy could not be allocated.
        """
        # A backup may get the next step's sums before its primary has referred to this step's.
        outdated = [
            key
            for key, old in (self._bodies.items() if step != self._step else ())
            if not step - 1 <= old.step <= step
        ]
        self._step = step
        for key in (*outdated, (index, worker, step)):
            self._remove(key)
        if not body.size or max(body.size, MIN_CHARGE) > self._room:
            return False
        self._sizes.add(body.size)
        if len(self._sizes) > MAX_SIZES:  # the sizes change with the workers' assignments
            self._copies, self._sizes = ArrayPool(math.inf), {body.size}
        self._bodies[index, worker, step] = _Staged(step, token, self._copies.copy(body))
        self._room -= max(body.size, MIN_CHARGE)
        return True

    def take(self, index: int, worker: PeerId, step: int, token: int) -> Floats | None:
        """Remove and return the sums that `put` has stored under ``token``, or return None."""
        staged = self._remove((index, worker, step))
        return staged.body if staged is not None and staged.token == token else None

    def _remove(self, key: tuple[int, PeerId, int]) -> _Staged | None:
        if (staged := self._bodies.pop(key, None)) is not None:
            self._room += max(staged.body.size, MIN_CHARGE)
        return staged
