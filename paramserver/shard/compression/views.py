"""Compressed pulls: the shard's record of the weights that each worker holds. No I/O.

A *view* is a worker's copy of a slice. The shard knows it exactly, and sends the encoded difference
between the weights and the view, which both sides add to it. What one difference loses is part of the
next, so views never drift. A view is named by a hash of its history. Views are not replicated: a worker
whose view a new primary lacks pulls the slice in full.
"""

from __future__ import annotations

import xxhash

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import RESERVED_COPIES
from paramserver.errors import NonFinite, ViewLost
from paramserver.shard.compression.slices import Bytes, SliceCodec
from paramserver_kernels.codec import REFERENCE, CodecRunner

NO_VIEW = 0
MAX_HOLDERS = 4096
MAX_VIEWS = 32
"""The most workers with different views of a slice, however much memory there is."""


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
    """The views of one slice on its primary. For one thread, but any may call `release`."""

    def __init__(self, codec: SliceCodec, index: int) -> None:
        self._codec, self._index = codec, index
        self._views: dict[int, View] = {}
        self._held: dict[str, tuple[View, ...]] = {}  # by worker, the least recent first
        self._newest: tuple[int, View] | None = None
        self._released: set[str] = set()

    @property
    def nbytes(self) -> int:
        """The memory of the views, which may share their arrays."""
        arrays: dict[int, Floats | Bytes] = {}
        for view in (*self._views.values(), *(self._newest or ())[1:]):
            for one in (view, *(view.next or ())[1:]):
                arrays |= {id(a): a for a in (one.base, one.payload) if a is not None}
        return sum([array.nbytes for array in arrays.values()])

    def knows(self, name: int) -> bool:
        """Return True if `pull` can start from this view."""
        return name == NO_VIEW or name in self._views

    def pull(
        self,
        worker: str,
        name: int,
        weights: Floats,
        n: int,
        runner: CodecRunner = REFERENCE,
        spare: float = 0.0,
    ) -> tuple[int, memoryview]:
        """Advance a worker's view, and forget those of the least recent workers if memory is short.

        Args:
            worker: The worker.
            name: The view that it holds, or `NO_VIEW`.
            weights: The slice's weights.
            n: Their update count.
            runner: Encodes and decodes.
            spare: The copies of the slice that the views may take beyond `RESERVED_COPIES`.

        Returns:
            The new view, and the encoded difference; without an old view, the new one in float32.

        Raises:
            ViewLost: The difference overflows.
        """
        if name == NO_VIEW:
            if self._newest is None or self._newest[0] != n:
                self._newest = n, View(_name(weights.data, n), weights.copy())
            new = self._newest[1]  # a joining worker shares the view of the others
            body = self._weights_of(new, runner).data.cast("B")
            self._hold(worker, new)
        else:
            old = self._views[name]
            if old.next is None or old.next[0] != n or old.next[1].payload is None:
                base = self._weights_of(old, runner)
                try:
                    payload = self._codec.encode(self._index, weights, runner, base=base)
                except NonFinite:
                    raise ViewLost(f"{worker}'s weights are too far from the shard's") from None
                old.next = self._newest = n, View(_name(payload.data, name), base, payload)
            new = old.next[1]
            assert new.payload is not None
            body = new.payload.data
            self._hold(worker, old, new)  # the reply may be lost
        # The padding of a tiny slice's difference may exceed its copy.
        self._trim((RESERVED_COPIES + spare) * max(weights.nbytes, self._codec.sizes[self._index]))
        return new.name, body

    def release(self, worker: str) -> None:
        """Let the next pull forget the views that only this worker holds."""
        if worker in self._held:
            self._released.add(worker)

    def _weights_of(self, view: View, runner: CodecRunner) -> Floats:
        if view.payload is not None:
            view.base = self._codec.advance(self._index, view.base, view.payload, runner)
            view.payload = None
        return view.base

    def _hold(self, worker: str, *views: View) -> None:
        held = tuple(self._views.setdefault(view.name, view) for view in views)
        for view in held:
            view.holders += 1
        self._forget(worker)
        self._held[worker] = held

    def _trim(self, limit: float) -> None:
        while self._released:
            self._forget(self._released.pop())
        while len(self._held) > MAX_HOLDERS or (
            len(self._held) > 1 and (len(self._views) > 2 * MAX_VIEWS or self.nbytes > limit)
        ):
            self._forget(next(iter(self._held)))

    def _forget(self, worker: str) -> None:
        for view in self._held.pop(worker, ()):
            view.holders -= 1
            if not view.holders:
                view.next = None
                del self._views[view.name]
