"""A pool of aligned buffers for request bodies, bounded per connection and per peer."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.base import Floats

ALIGNMENT = 128
MIN_BUFFER_SIZE = 4096
"""Minimum size of a buffer, in bytes."""
MAX_SMALL_BODY = 2048
"""The size, in bytes, up to which a body is not charged to the budget.

The limit on a connection's requests in flight already bounds the memory of such bodies.
"""
SIZE_CLASS_BITS = 3
"""Each power of two is divided into ``2 ** SIZE_CLASS_BITS`` buffer sizes."""
IDLE_DIVISOR = 8
"""At most ``total // IDLE_DIVISOR`` bytes of free buffers are kept for reuse."""
MAX_TRANSFER_TIME = 60.0
"""Seconds that the rest of a body may take to arrive while other connections wait for memory."""
QUOTA_DIVISOR = 2
"""A connection may hold ``total // QUOTA_DIVISOR`` bytes, or a single larger body."""
MAX_READ_AHEAD = 32 << 20
"""The bytes of request bodies above which a connection stops reading further bodies.

Reading faster than the handlers work would only fill memory.
"""


class RequestBody:
    """A request's body in one contiguous buffer, unless its message `accepts_pieces`.

    Only a `ReceiveBuffer` counts against the `ReceiveBudget`. Any other body is either small or still
    in its sender's memory.
    """

    by_reference = False
    """True if the body is read in place from the sender's array, not from a transport buffer.

    Keeping such a body does not take memory from other requests.
    """

    def __init__(self, view: memoryview) -> None:
        self.view = view
        self.views: Sequence[memoryview] = [view]

    def release(self) -> None:
        """Release the buffer, if it is pooled or shared. Idempotent."""

    def retain_floats(self) -> list[Floats] | None:
        """Return the body's pieces as float32 arrays, which own their memory until they are collected.

        Returns None if the memory is needed for other requests; the caller must copy it then.
        """
        return None


class ReceiveBuffer(RequestBody):
    """A writable, aligned buffer that counts against a connection's ``quota`` until released.

    If an exception leaks the buffer, its bytes return to the budget when it is garbage collected.
    """

    quota: ReceiveQuota | None = None

    def __init__(self, block: memoryview, length: int) -> None:
        super().__init__(block[:length])
        self._whole = block

    def __repr__(self) -> str:
        state = "released" if self.quota is None else "held"
        return f"<ReceiveBuffer of {len(self.view)} bytes, {state}>"

    def __del__(self) -> None:
        if self.quota is not None:
            self.quota.budget.leaked.append((self.quota, len(self._whole)))

    def release(self) -> None:
        """Return the buffer to the pool. Idempotent."""
        quota = self.quota
        self.quota = None
        if quota is not None:
            quota.budget.release(quota, self._whole)


class ReceiveQuota:
    """Tracks the share of a `ReceiveBudget` that one connection holds.

    After `acquire` has returned None, ``wake`` is called when it is worth trying again.
    """

    def __init__(self, budget: ReceiveBudget, wake: Callable[[], None]) -> None:
        self.budget = budget
        self.wake = wake
        self.held = 0
        self.full = False
        """True if the connection has used up its quota, and must wait until it releases a buffer."""

    def __repr__(self) -> str:
        return f"<ReceiveQuota of {self.held} bytes in {self.budget!r}>"

    def acquire(self, length: int) -> ReceiveBuffer | None:
        """Return a buffer of ``length`` bytes, or None if the caller must wait for ``wake``."""
        return self.budget.acquire(self, length)

    def cancel_wait(self) -> None:
        """Stop waiting for memory."""
        self.full = False
        self.budget.cancel_wait(self)


class ReceiveBudget:
    """Bounds the memory that all connections of a peer hold in request bodies.

    A body that does not fit waits for memory. If no other body is held, it is admitted even though it
    exceeds the budget, because the frame size limit still bounds it. Waiting connections are served in
    FIFO order, so large bodies do not starve. A connection that is at its own quota does not block
    others.

    Args:
        total: The budget in bytes.
        allowance: The size up to which a connection's only body never waits, even beyond ``total``.
    """

    def __init__(self, total: int = 1 << 30, allowance: int = 0) -> None:
        self._allowance = allowance
        self.total = total
        self.leaked: deque[tuple[ReceiveQuota, int]] = deque()
        """The quota and size of each buffer that was garbage collected without being released.

        Any thread may append to this queue.
        """
        self._held = 0
        self._idle: dict[int, list[memoryview]] = {}
        self._idle_bytes = 0
        self._waiting: dict[ReceiveQuota, int] = {}

    def __repr__(self) -> str:
        return (
            f"<ReceiveBudget {self.held} of {self.total} bytes held, {self._idle_bytes} idle, "
            f"{len(self._waiting)} waiting>"
        )

    @property
    def held(self) -> int:
        """Number of bytes currently in use."""
        while self.leaked:
            quota, size = self.leaked.popleft()
            quota.held -= size
            self._held -= size
        return self._held

    @property
    def shortfall(self) -> int:
        """Number of bytes that must be released to satisfy all waiting connections."""
        if not self._waiting:
            return 0
        return max(sum(self._waiting.values()) + self.held - self.total, 0)

    def quota(self, wake: Callable[[], None]) -> ReceiveQuota:
        """Create the object that tracks a new connection's share of the memory for request bodies.

        If the connection has to wait for memory, ``wake`` is called when it should try again.
        """
        return ReceiveQuota(self, wake)

    def acquire(self, quota: ReceiveQuota, length: int) -> ReceiveBuffer | None:
        """Return a buffer of ``length`` bytes charged to ``quota``, or None if it must wait."""
        size = size_class(length)
        held = self.held if self.leaked else self._held
        quota.full = quota.held > 0 and (
            quota.held > MAX_READ_AHEAD or quota.held + size > self.total // QUOTA_DIVISOR
        )
        if quota.full:
            return None
        must_wait = (held and held + size > self.total) or (
            self._waiting and next(iter(self._waiting)) is not quota
        )
        if must_wait and (quota.held or size > self._allowance):
            self._waiting.setdefault(quota, size)
            return None
        buffer = ReceiveBuffer(self._memory(size), length)
        quota.held += size
        self._held += size
        buffer.quota = quota
        self.cancel_wait(quota)
        return buffer

    def release(self, quota: ReceiveQuota, block: memoryview) -> None:
        """Return a block to the pool, and wake the connections that wait for memory."""
        size = len(block)
        self._held -= size
        quota.held -= size
        if self._idle_bytes + size <= self.total // IDLE_DIVISOR:
            self._idle.setdefault(size, []).append(block)
            self._idle_bytes += size
        if quota.full or (self._allowance and not quota.held and quota in self._waiting):
            quota.wake()
        if self._waiting:
            self._wake_next()

    def cancel_wait(self, quota: ReceiveQuota) -> None:
        """Record that the connection with ``quota`` no longer waits for memory, and wake the next."""
        if self._waiting and self._waiting.pop(quota, None) is not None:
            self._wake_next()

    def _wake_next(self) -> None:
        """Wake the first waiting connection if its body fits now."""
        if self._waiting:
            quota, size = next(iter(self._waiting.items()))
            if not self.held or self.held + size <= self.total:
                quota.wake()

    def _memory(self, size: int) -> memoryview:
        idle = self._idle.get(size)
        if idle:
            self._idle_bytes -= size
            return idle.pop()
        raw = np.empty(size + ALIGNMENT, np.uint8)
        skip = -raw.ctypes.data % ALIGNMENT
        return raw[skip : skip + size].data


class BodyProgress(NamedTuple):
    """A partially received body: its request number, the bytes left, and when data last arrived."""

    request: int
    left: int
    last_received: float


def find_stalled[T](
    before: Mapping[T, BodyProgress], now: Mapping[T, BodyProgress], seconds: float
) -> list[T]:
    """Find the uploads that are too slow to finish within `MAX_TRANSFER_TIME`.

    Returns their keys in ``now``, slowest first. Rates are measured between the samples ``before`` and
    ``now``, taken ``seconds`` apart. Among equal rates, the body that has been stalled the longest
    comes first.
    """
    stalled: list[tuple[float, float, int, T]] = []
    for key, body in now.items():
        earlier = before.get(key)
        if earlier is None or earlier.request != body.request:
            continue
        rate = (earlier.left - body.left) / seconds
        if body.left > rate * MAX_TRANSFER_TIME:
            stalled.append((rate, body.last_received, len(stalled), key))
    return [key for *_, key in sorted(stalled)]


def size_class(length: int) -> int:
    """Round ``length`` up to a size class, so that freed buffers can be reused."""
    if length <= MIN_BUFFER_SIZE:
        return MIN_BUFFER_SIZE
    step = 1 << (length - 1).bit_length() - 1 - SIZE_CLASS_BITS
    return -(-length // step) * step
