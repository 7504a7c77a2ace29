"""Compressed pulls: the shard's record of the weights that each worker holds. No I/O.

A *shadow* is a worker's copy of a slice. The shard knows it exactly, and sends the encoded difference
between the weights and the shadow, which both sides add to it. What one difference loses is part of the
next, so shadows never drift. A shadow is named by a hash of its history. Shadows are not replicated:
a worker whose shadow a new primary lacks pulls the slice in full.
"""

from __future__ import annotations

import xxhash

from paramserver.base.arrays import Floats
from paramserver.config.spec.table import RESERVED_COPIES
from paramserver.errors import NonFinite, ShadowLost
from paramserver.shard.compression.slices import Bytes, SliceCodec
from paramserver_kernels.codec import REFERENCE, CodecRunner

NO_SHADOW = 0
MAX_HOLDERS = 4096
MAX_SHADOWS = 32
"""The most workers with different shadows of a slice, however much memory there is."""


def _name(content: memoryview, base: int) -> int:
    return xxhash.xxh3_64_intdigest(content, seed=base) >> 1 or 1


class Shadow:
    """Weights that workers hold: ``base`` plus the decoded ``payload``, or without one, ``base``."""

    def __init__(self, name: int, base: Floats, payload: Bytes | None = None) -> None:
        self.name = name
        self.base = base
        self.payload = payload
        self.next: tuple[int, Shadow] | None = None
        """The shadow that last followed this one, with the update count of the weights behind it."""
        self.holders = 0


class SliceShadows:
    """The shadows of one slice on its primary. For one thread, but any may call `release`."""

    def __init__(self, codec: SliceCodec, index: int) -> None:
        self._codec, self._index = codec, index
        self._shadows: dict[int, Shadow] = {}
        self._held: dict[str, tuple[Shadow, ...]] = {}  # by worker, the least recent first
        self._newest: tuple[int, Shadow] | None = None
        self._released: set[str] = set()

    @property
    def nbytes(self) -> int:
        """The memory of the shadows, which may share their arrays."""
        arrays: dict[int, Floats | Bytes] = {}
        for shadow in (*self._shadows.values(), *(self._newest or ())[1:]):
            for one in (shadow, *(shadow.next or ())[1:]):
                arrays |= {id(a): a for a in (one.base, one.payload) if a is not None}
        return sum([array.nbytes for array in arrays.values()])

    def knows(self, name: int) -> bool:
        """Return True if `pull` can start from this shadow."""
        return name == NO_SHADOW or name in self._shadows

    def pull(
        self,
        worker: str,
        name: int,
        weights: Floats,
        n: int,
        runner: CodecRunner = REFERENCE,
        spare: float = 0.0,
    ) -> tuple[int, memoryview]:
        """Advance a worker's shadow, and forget those of the least recent workers if memory is short.

        Args:
            worker: The worker.
            name: The shadow that it holds, or `NO_SHADOW`.
            weights: The slice's weights.
            n: Their update count.
            runner: Encodes and decodes.
            spare: The copies of the slice that the shadows may take beyond `RESERVED_COPIES`.

        Returns:
            The new shadow, and the encoded difference; without an old shadow, the new one in float32.

        Raises:
            ShadowLost: The difference overflows.
        """
        if name == NO_SHADOW:
            if self._newest is None or self._newest[0] != n:
                self._newest = n, Shadow(_name(weights.data, n), weights.copy())
            new = self._newest[1]  # a joining worker shares the shadow of the others
            body = self._weights_of(new, runner).data.cast("B")
            self._hold(worker, new)
        else:
            old = self._shadows[name]
            if old.next is None or old.next[0] != n or old.next[1].payload is None:
                base = self._weights_of(old, runner)
                try:
                    payload = self._codec.encode(self._index, weights, runner, base=base)
                except NonFinite:
                    raise ShadowLost(f"{worker}'s weights are too far from the shard's") from None
                old.next = self._newest = n, Shadow(_name(payload.data, name), base, payload)
            new = old.next[1]
            assert new.payload is not None
            body = new.payload.data
            self._hold(worker, old, new)  # the reply may be lost
        # The padding of a tiny slice's difference may exceed its copy.
        self._trim((RESERVED_COPIES + spare) * max(weights.nbytes, self._codec.sizes[self._index]))
        return new.name, body

    def release(self, worker: str) -> None:
        """Let the next pull forget the shadows that only this worker holds."""
        if worker in self._held:
            self._released.add(worker)

    def _weights_of(self, shadow: Shadow, runner: CodecRunner) -> Floats:
        if shadow.payload is not None:
            shadow.base = self._codec.advance(self._index, shadow.base, shadow.payload, runner)
            shadow.payload = None
        return shadow.base

    def _hold(self, worker: str, *shadows: Shadow) -> None:
        held = tuple(self._shadows.setdefault(shadow.name, shadow) for shadow in shadows)
        for shadow in held:
            shadow.holders += 1
        self._forget(worker)
        self._held[worker] = held

    def _trim(self, limit: float) -> None:
        while self._released:
            self._forget(self._released.pop())
        while len(self._held) > MAX_HOLDERS or (
            len(self._held) > 1 and (len(self._shadows) > 2 * MAX_SHADOWS or self.nbytes > limit)
        ):
            self._forget(next(iter(self._held)))

    def _forget(self, worker: str) -> None:
        for shadow in self._held.pop(worker, ()):
            shadow.holders -= 1
            if not shadow.holders:
                shadow.next = None
                del self._shadows[shadow.name]
