"""Bounds the memory of the replies that clients have not read yet. No I/O.

A pull that does not fit is refused with `Overloaded`, and its client asks again. In a queue, a healthy
client would wait behind every stalled one, whereas a stalled client never asks again. Only reads are
refused, so no push waits for the budget.

The fuller the budget is, the fewer replies it admits:

- Up to `PIPELINING_FRACTION`, a connection may have several unsent replies, and beyond that only one.
- The part above `OPEN_FRACTION` is the *reserve*. Each check opens it to one more client, the one that
  has been refused least often. That client may use it for as long as it reads fast.
- A connection without unsent replies always gets a reply of up to `MAX_SMALL_REPLY` new bytes.

For example, twelve clients each read 8 MiB of rows at 50 kB/s, which fills 96 of 128 MiB. They
may be behind a slow link, so they are left to finish. A thirteenth is refused until the next check, and
is then served from the reserve. If it is slow too, it is disconnected, and loses the reserve.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from paramserver.base import MAX_RETRY_DELAY, MIN_TRANSFER_RATE
from paramserver.errors import Overloaded

PIPELINING_FRACTION = 0.5
OPEN_FRACTION = 0.75
MAX_SMALL_REPLY = 128 << 10
FRAME_OVERHEAD = 1024
"""The bytes that are charged for the objects that track an unsent frame."""
READ_CHECK_INTERVAL = 2 * MAX_RETRY_DELAY
"""Seconds between calls of `SendBudget.check`. Every waiting client asks again within this time."""
MAX_LAG = 2 * READ_CHECK_INTERVAL
"""Seconds by which a client may fall behind its minimum rate while others wait for memory."""
MIN_RESERVE_RATE = 1 << 20
"""Bytes per second at which a client must read a reply from the reserve."""
FAIR_SHARE = 16 << 20
"""While the budget has this many bytes for each busy client, `MIN_RESERVE_RATE` is not enforced."""
MAX_REMEMBERED = 1024
"""The number of disconnected clients that are kept out of the reserve until the overload ends."""

_BufferKey = tuple[int, int]
"""The ID of the object that owns a buffer, and the buffer's length."""


class SendBudget:
    """Counts the bytes that unsent replies keep in memory, which exceed ``total`` by at most one reply.

    Weights are sent without a copy, so a buffer counts once, however many replies refer to it. Small
    replies come on top of ``total``, at most one for each connection.

    Attributes:
        held: The bytes in use.
        buffers: The number of unsent frames that refer to each buffer.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.held = 0
        self.buffers: dict[_BufferKey, int] = {}
        self._waiting: set[str] = set()  # since the last check
        self._refusals: dict[str, int] = {}  # by name, because a client may reconnect
        self._disconnected: deque[str] = deque(maxlen=MAX_REMEMBERED)
        self._reserved_for: str | None = None

    @property
    def allows_pipelining(self) -> bool:
        """True if a connection that has unsent replies may get more."""
        return self.held < PIPELINING_FRACTION * self.total

    def admits(self, quota: SendQuota, size: int) -> bool:
        """Decide whether the connection with ``quota`` gets a reply of ``size`` new bytes."""
        if quota.frames:
            return self.allows_pipelining
        if size <= MAX_SMALL_REPLY:
            return True
        if self.held < OPEN_FRACTION * self.total:
            quota.uses_reserve = False
            return True
        if self.held < self.total and (quota.uses_reserve or quota.client == self._reserved_for):
            quota.uses_reserve = True
            return True
        self._waiting.add(quota.client)
        self._refusals[quota.client] = self._refusals.get(quota.client, 0) + 1
        return False

    def check(self, delivered: Mapping[SendQuota, int]) -> list[SendQuota]:
        """Return the connections to close for reading too slowly, and pass the reserve on.

        Args:
            delivered: For each connection with unsent replies, the bytes that it has received so far.
        """
        busy = self._waiting | {quota.client for quota in delivered}
        self._refusals = {client: self._refusals.get(client, 0) for client in busy}
        if not busy:
            self._disconnected.clear()
        is_crowded = len(busy) * FAIR_SHARE > self.total
        slow = []
        for quota, count in delivered.items():
            rate = MIN_RESERVE_RATE if quota.uses_reserve and is_crowded else MIN_TRANSFER_RATE
            if quota.measure_lag(count, rate) >= MAX_LAG and self._waiting:
                self._disconnected.append(quota.client)
                slow.append(quota)
        eligible = self._waiting.difference(self._disconnected)
        self._reserved_for = min(eligible, key=self._refusals.__getitem__, default=None)
        self._waiting.clear()
        return slow


class SendQuota:
    """Tracks the share of a `SendBudget` that one connection holds.

    Attributes:
        client: The name of the remote process.
        frames: The number of unsent frames.
        uses_reserve: True if the last large reply was admitted to the budget's reserve.
    """

    def __init__(self, budget: SendBudget, client: str) -> None:
        self.budget = budget
        self.client = client
        self.frames = 0
        self.uses_reserve = False
        self._delivered: int | None = None
        self._lag = 0.0

    def require_room(self, size: int, body: Sequence[bytes | bytearray | memoryview]) -> None:
        """Raise `Overloaded` unless a reply may allocate ``size`` bytes, and refer to ``body``."""
        if self.budget.allows_pipelining:
            self.uses_reserve = False
            return
        size += sum(key[1] for key in map(_key, body) if key not in self.budget.buffers)
        if not self.budget.admits(self, size):
            raise Overloaded(
                f"a shard holds {self.budget.held >> 20} MiB of replies that its clients have not "
                "read yet: retry, stop the slow clients, or add shards"
            )

    def charge(self, frame: Sequence[bytes | memoryview]) -> Callable[[], None]:
        """Count the buffers of an unsent frame, and return the function to call once it is sent."""
        if not self.frames:
            self._delivered = None
            self._lag = 0.0
        self._count(frame, 1)
        return partial(self._count, frame, -1)

    def _count(self, frame: Sequence[bytes | memoryview], change: int) -> None:
        budget = self.budget
        self.frames += change
        budget.held += change * FRAME_OVERHEAD
        for key in map(_key, frame):
            before = budget.buffers.pop(key, 0)
            after = before + change
            if after:
                budget.buffers[key] = after
            if not before or not after:
                budget.held += change * key[1]

    def measure_lag(self, delivered: int, rate: float) -> float:
        """Return the seconds by which the client is behind ``rate``. Call it once in each check.

        It reads no clock, so a pause of this process is not blamed on the client.
        """
        if self._delivered is not None:
            earned = (delivered - self._delivered) / rate
            self._lag = min(max(self._lag + READ_CHECK_INTERVAL - earned, 0.0), MAX_LAG)
        self._delivered = delivered
        return self._lag


def _key(buffer: bytes | bytearray | memoryview) -> _BufferKey:
    view = memoryview(buffer)
    return id(view.obj), view.nbytes
