"""Compressed pulls: the shard's record of the weights that each worker holds. No I/O.

A *shadow* is the approximation of a slice's weights that a worker holds. The shard keeps an exact
copy of it. To answer a pull, the shard encodes the difference between the weights and the shadow, and
both sides add the decoded difference to the shadow. Whatever the encoding loses remains part of the
next difference, so the errors do not accumulate.

A shadow's name is a hash of the data from which it was built. Shadows are not replicated. After a
failover, the new primary does not know the worker's shadow, and the worker pulls the slice in full.

The workers of a new run compute its initial weights themselves. A slice without updates recognizes
them by their name, so that the run need not begin by sending every worker the whole model.
"""

from __future__ import annotations

import threading

import xxhash

from paramserver.base import Floats
from paramserver.config import RESERVED_COPIES
from paramserver.errors import NonFinite, ShadowLost
from paramserver.shard.compression.slices import Bytes, SliceCodec
from paramserver_kernels.codec import REFERENCE, CodecRunner

NO_SHADOW = 0
MAX_HOLDERS = 4096


def shadow_name(content: memoryview, base: int) -> int:
    """Return the name of weights with the update count ``base``, or of a payload added to that name."""
    return xxhash.xxh3_64_intdigest(content, seed=base) >> 1 or 1


class Shadow:
    """An approximation of a slice's weights that one or more workers hold.

    Its value is ``base`` plus the decoded ``payload``, or just ``base`` if ``payload`` is None.
    """

    def __init__(self, name: int, base: Floats, payload: Bytes | None = None) -> None:
        self.name = name
        self.base = base
        self.payload = payload
        self.next: tuple[int, Shadow] | None = None
        """The update count of the weights last pulled from this shadow, and the resulting shadow.

        Workers that start from this shadow and pull the same weights share that result.
        """
        self.holders = 0


class SliceShadows:
    """A primary's record of the approximate weights (shadows) that workers hold of one slice.

    `pull`, `free` and `release` are thread-safe.
    """

    def __init__(self, codec: SliceCodec, index: int) -> None:
        self._codec = codec
        self._index = index
        self._lock = threading.Lock()
        self._shadows: dict[int, Shadow] = {}
        self._held: dict[str, tuple[Shadow, ...]] = {}  # by worker, the least recent first
        self._newest: tuple[int, Shadow] | None = None
        self._released: set[str] = set()

    @property
    def nbytes(self) -> int:
        """The bytes that the shadows occupy. An array that several shadows share counts once."""
        arrays: dict[int, Floats | Bytes] = {}
        for shadow in (*self._shadows.values(), *(self._newest or ())[1:]):
            for one in (shadow, *(shadow.next or ())[1:]):
                arrays |= {id(a): a for a in (one.base, one.payload) if a is not None}
        return sum([array.nbytes for array in arrays.values()])

    def knows(self, name: int) -> bool:
        """Return True if this shard can compress a pull relative to the worker's copy ``name``.

        That is the case if it tracks that copy (shadow), or if ``name`` is `NO_SHADOW`.
        """
        return name == NO_SHADOW or name in self._shadows

    def pull(
        self,
        worker: str,
        name: int,
        weights: Floats,
        n: int,
        runner: CodecRunner = REFERENCE,
        extra: float = 0.0,
    ) -> tuple[int, memoryview]:
        """Bring a worker's shadow up to date with the slice's weights.

        If memory is short, the shadows of the workers that pulled least recently are forgotten.

        Args:
            worker: The worker.
            name: The name of the shadow that the worker holds, or `NO_SHADOW`.
            weights: The slice's weights.
            n: The update count of ``weights``.
            runner: Encodes and decodes.
            extra: How many copies of the slice the shadows may occupy in addition to
                `RESERVED_COPIES`.

        Returns:
            The name of the new shadow, and the body of the reply. The body is the encoded difference,
            or the whole new shadow in float32 if the worker had no shadow.

        Raises:
            ShadowLost: The shard does not know the worker's shadow, or the difference overflows.
        """
        with self._lock:
            if not n and not self.knows(name) and name == shadow_name(weights.data, n):
                self._hold(worker, Shadow(name, weights.copy()))
            if not self.knows(name):
                raise ShadowLost(f"this shard lacks {worker}'s version of slice {self._index}")
            new, body = self._advance(worker, name, weights, n, runner)
            # Because of padding, the encoded difference of a tiny slice can be larger than the slice.
            size = max(weights.nbytes, self._codec.sizes[self._index])
            self._trim(RESERVED_COPIES + extra, size)
        return new.name, body

    def _advance(
        self, worker: str, name: int, weights: Floats, n: int, runner: CodecRunner
    ) -> tuple[Shadow, memoryview]:
        if name == NO_SHADOW:
            if self._newest is None or self._newest[0] != n:
                self._newest = n, Shadow(shadow_name(weights.data, n), weights.copy())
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
                old.next = self._newest = n, Shadow(shadow_name(payload.data, name), base, payload)
            new = old.next[1]
            assert new.payload is not None
            body = new.payload.data
            # Keep the old shadow too: if the reply is lost, the worker asks from it again.
            self._hold(worker, old, new)
        return new, body

    def release(self, worker: str) -> None:
        """Mark a worker as gone, so that the next pull frees the shadows that only it holds."""
        if worker in self._held:
            self._released.add(worker)

    def free(self, worker: str) -> None:
        """Free the shadows that only this worker holds. Unlike `release`, this waits for any pull."""
        with self._lock:
            self._forget(worker)
            if not self._held:
                self._newest = None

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

    def _trim(self, copies: float, size: int) -> None:
        """Forget workers until the shadows fit into this many ``copies`` of ``size`` bytes."""
        while self._released:
            self._forget(self._released.pop())
        # A shadow and its successor have two arrays each, so the bytes seldom need to be counted.
        may_exceed = 4 * (len(self._shadows) + 1) > copies
        while len(self._held) > MAX_HOLDERS or (
            len(self._held) > 1 and may_exceed and self.nbytes > copies * size
        ):
            self._forget(next(iter(self._held)))

    def _forget(self, worker: str) -> None:
        for shadow in self._held.pop(worker, ()):
            shadow.holders -= 1
            if not shadow.holders:
                shadow.next = None
                del self._shadows[shadow.name]
