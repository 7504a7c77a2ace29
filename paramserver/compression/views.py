"""Compressed pulls: the shard's record of the weights that each worker holds. No I/O.

A *view* is a worker's copy of a slice. The shard knows it exactly, and sends the encoded difference
between the weights and the view, which both sides add to it. What one difference loses is part of the
next, so views never drift. A view is named by a hash of its history. Views are not replicated: a worker
whose view a new primary lacks pulls the slice in full.
"""

from __future__ import annotations

import numpy as np
import xxhash

from paramserver.base.arrays import Floats
from paramserver.compression.codecs import Bytes
from paramserver.compression.slices import SliceCodec

NO_VIEW = 0
MAX_HOLDERS = 4096
MAX_VIEWS = 32
"""The most different views of a slice, each of which takes its memory. BSP workers share one."""


def _name(content: memoryview, base: int) -> int:
    return xxhash.xxh3_64_intdigest(content, seed=base) >> 1 or 1


class View:
    """Weights that workers hold: ``base`` plus the decoded ``payload``, or without one, ``base``."""

    def __init__(self, name: int, base: Floats, payload: Bytes | None = None) -> None:
        self.name = name
        self.base = base
        self.payload = payload
        self.next: tuple[int, View] | None = None
        """The view that last followed this one, with the update count of the weights behind it."""
        self.holders = 0


class SliceViews:
    """The views of one slice on its primary."""

    def __init__(self, codec: SliceCodec, index: int) -> None:
        self._codec, self._index = codec, index
        self._views: dict[int, View] = {}
        self._held: dict[str, tuple[View, ...]] = {}  # by worker, the least recent first
        self._newest: tuple[int, View] | None = None

    def knows(self, name: int) -> bool:
        """Return True if `pull` can start from this view."""
        return name == NO_VIEW or name in self._views

    def pull(self, worker: str, name: int, weights: Floats, n: int) -> tuple[int, memoryview]:
        """Advance a worker's view.

        Args:
            worker: The worker.
            name: The view that it holds, or `NO_VIEW`.
            weights: The slice's weights.
            n: Their update count.

        Returns:
            The new view, and the encoded difference; without an old view, the new one in float32.
        """
        if name == NO_VIEW:
            if self._newest is None or self._newest[0] != n:
                self._newest = n, View(_name(weights.data, n), weights.copy())
            view = self._newest[1]  # a joining worker shares the view of the others
            self._hold(worker, view)
            return view.name, self._weights_of(view).data.cast("B")
        old = self._views[name]
        if old.next is None or old.next[0] != n or old.next[1].payload is None:
            base = self._weights_of(old)
            payload = self._codec.encode(self._index, weights - base)
            old.next = self._newest = n, View(_name(payload.data, name), base, payload)
        new = old.next[1]
        assert new.payload is not None
        self._hold(worker, old, new)  # the reply may be lost
        return new.name, new.payload.data

    def _weights_of(self, view: View) -> Floats:
        if view.payload is not None:
            weights = self._codec.decode([self._index], view.payload)
            view.base, view.payload = np.add(view.base, weights, out=weights), None
        return view.base

    def _hold(self, worker: str, *views: View) -> None:
        held = tuple(self._views.setdefault(view.name, view) for view in views)
        for view in held:
            view.holders += 1
        self.release(worker)
        self._held[worker] = held
        while len(self._held) > MAX_HOLDERS or len(self._views) > 2 * MAX_VIEWS:
            self.release(next(iter(self._held)))

    def release(self, worker: str) -> None:
        """Forget the views that only this worker holds."""
        for view in self._held.pop(worker, ()):
            view.holders -= 1
            if not view.holders:
                view.next = None
                del self._views[view.name]
