"""Buffers for bodies that arrive: aligned, reused, and bounded for a connection and a whole peer."""

from __future__ import annotations

import abc
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeVar

import numpy as np

from paramserver.base.arrays import Floats

T = TypeVar("T")

ALIGNMENT = 128
SMALLEST = 4096
"""The least bytes that a buffer takes."""
STEPS = 3
"""There are two to this power sizes of buffers between powers of two."""
IDLE_SHARE = 8
"""At most this part of the budget is kept in idle buffers."""
MAX_ARRIVAL = 60.0
"""Seconds that the rest of a body may take to arrive while others have no room."""
CONNECTION_SHARE = 2
"""At most this part of the budget is for one connection, unless it holds a single body."""


class ArrivedBody(abc.ABC):
    """The body of a request, in one piece of memory."""

    def __init__(self, view: memoryview) -> None:
        self.view = view
        self.views: Sequence[memoryview] = [view]

    @abc.abstractmethod
    def release(self) -> None:
        """Give the memory back; the second time does nothing."""

    def retain_floats(self) -> Floats | None:
        """Return the body as numbers that may be kept for as long as they are needed.

        Their memory is free once nothing refers to them. None if others wait for it: then copy it.
        """
        return None


class ReceiveBuffer(ArrivedBody):
    """A piece of a budget: a writable, aligned view, released once to the ``share`` that holds it.

    If an error loses a buffer on its way, its bytes are free once nothing refers to it.
    """

    share: ReceiveShare | None = None

    def __init__(self, whole: memoryview, length: int) -> None:
        super().__init__(whole[:length])
        self._whole = whole

    def __repr__(self) -> str:
        state = "released" if self.share is None else "held"
        return f"<ReceiveBuffer of {len(self.view)} bytes, {state}>"

    def __del__(self) -> None:
        if self.share is not None:
            self.share.budget.lost.append((self.share, len(self._whole)))

    def release(self) -> None:
        """Give the memory back; the second time does nothing."""
        share, self.share = self.share, None
        if share is not None:
            share.budget.give(share, self._whole)


class ReceiveShare:
    """The part of a budget that one connection holds.

    ``wake`` is called when `take` may have room after it had none.
    """

    def __init__(self, budget: ReceiveBudget, wake: Callable[[], None]) -> None:
        self.budget = budget
        self.wake = wake
        self.held = 0
        self.full = False
        """True if this connection waits for its own bodies to be released."""

    def __repr__(self) -> str:
        return f"<ReceiveShare of {self.held} bytes in {self.budget!r}>"

    def take(self, length: int) -> ReceiveBuffer | None:
        """Take memory for ``length`` bytes; None if there is no room now. Ask again after `wake`."""
        return self.budget.take(self, length)

    def leave(self) -> None:
        """Wait for room no more."""
        self.full = False
        self.budget.leave(self)


class ReceiveBudget:
    """The bytes that the connections of one peer may hold in bodies received.

    A body larger than the rest of the budget waits, unless nothing else is held: then it may exceed
    the budget, since a frame's own limit has been checked already. Connections get room in the order in
    which they first asked, and none overtakes: large bodies do not starve beside small ones. A
    connection that holds its share waits for itself, and holds up no other.
    """

    def __init__(self, total: int = 1 << 30) -> None:
        self.total = total
        self.lost: deque[tuple[ReceiveShare, int]] = deque()
        """The buffers that errors lost, from any thread."""
        self._held = 0
        self._idle: dict[int, list[memoryview]] = {}
        self._idle_bytes = 0
        self._waiting: dict[ReceiveShare, int] = {}

    def __repr__(self) -> str:
        return (
            f"<ReceiveBudget {self.held} of {self.total} bytes held, {self._idle_bytes} idle, "
            f"{len(self._waiting)} waiting>"
        )

    @property
    def held(self) -> int:
        """The bytes held now."""
        while self.lost:
            share, size = self.lost.popleft()
            share.held -= size
            self._held -= size
        return self._held

    @property
    def missing(self) -> int:
        """The bytes that have to be given back until all have room that wait for it."""
        if not self._waiting:
            return 0
        return max(sum(self._waiting.values()) + self.held - self.total, 0)

    def share(self, wake: Callable[[], None]) -> ReceiveShare:
        """Return the share of a new connection."""
        return ReceiveShare(self, wake)

    def take(self, share: ReceiveShare, length: int) -> ReceiveBuffer | None:
        """Take memory for a share; None if it has to wait."""
        size = size_class(length)
        held = self.held if self.lost else self._held
        share.full = share.held > 0 and share.held + size > self.total // CONNECTION_SHARE
        if share.full:
            return None
        if (held and held + size > self.total) or (
            self._waiting and next(iter(self._waiting)) is not share
        ):
            self._waiting.setdefault(share, size)
            return None
        buffer = ReceiveBuffer(self._memory(size), length)
        share.held += size
        self._held += size
        buffer.share = share
        self.leave(share)
        return buffer

    def give(self, share: ReceiveShare, whole: memoryview) -> None:
        """Take memory back, and wake the share that waits for it."""
        size = len(whole)
        self._held -= size
        share.held -= size
        if self._idle_bytes + size <= self.total // IDLE_SHARE:
            self._idle.setdefault(size, []).append(whole)
            self._idle_bytes += size
        if share.full:
            share.wake()
        if self._waiting:
            self._wake_next()

    def leave(self, share: ReceiveShare) -> None:
        """Take a share out of the queue."""
        if self._waiting and self._waiting.pop(share, None) is not None:
            self._wake_next()

    def _wake_next(self) -> None:
        """Wake the first share that waits, if there is room for it."""
        if self._waiting:
            share, size = next(iter(self._waiting.items()))
            if not self.held or self.held + size <= self.total:
                share.wake()

    def _memory(self, size: int) -> memoryview:
        idle = self._idle.get(size)
        if idle:
            self._idle_bytes -= size
            return idle.pop()
        raw = np.empty(size + ALIGNMENT, np.uint8)
        skip = -raw.ctypes.data % ALIGNMENT
        return raw[skip : skip + size].data


class BodyProgress(NamedTuple):
    """A body on its way: its request's number, the bytes that it lacks, when the last ones came."""

    request: int
    left: int
    last_heard: float


def slowest_first(
    before: Mapping[T, BodyProgress], now: Mapping[T, BodyProgress], seconds: float
) -> list[T]:
    """Return the bodies that would not be whole within `MAX_ARRIVAL`, the slowest first.

    The pace of a body is what it brought in the ``seconds`` between two looks. Of those that brought
    nothing, the first is the one that has stood still for longest.
    """
    found: list[tuple[float, float, int, T]] = []
    for key, body in now.items():
        earlier = before.get(key)
        if earlier is None or earlier.request != body.request:
            continue
        pace = (earlier.left - body.left) / seconds
        if body.left > pace * MAX_ARRIVAL:
            found.append((pace, body.last_heard, len(found), key))
    return [key for *_, key in sorted(found)]


def size_class(length: int) -> int:
    """Round a length up so that freed memory is reused: eight sizes between powers of two."""
    if length <= SMALLEST:
        return SMALLEST
    step = 1 << (length - 1).bit_length() - 1 - STEPS
    return -(-length // step) * step
