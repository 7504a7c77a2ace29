"""Numbers the pushes of one handle, and makes a push wait while too many others are in flight."""

from __future__ import annotations

import asyncio
import math
from collections import deque

from paramserver.errors import DeadlineExceeded, ParamserverError
from paramserver.shard import MAX_UNACKED

MAX_IN_FLIGHT = 256
"""The most pushes of one handle that are sent at once. More would only queue up at the shards."""


class PushWindow:
    """Numbers a table handle's pushes, and limits how many of them are unacknowledged.

    This is the sending side of the sliding window in `paramserver.shard.dedup`.

    A shard remembers a handle's pushes from the oldest unacknowledged one on, and at most `MAX_UNACKED`
    of them. So a push waits for its number, in order of arrival, until it fits in that window. The wait
    needs no timeout of its own, because the pushes in flight have one; see `fail_waiting`.

    Attributes:
        opened: The number of pushes that have been given a number, and so the next push's number.
        acknowledged_below: The number below which no push will be sent again, so that the shards may
            forget them. With pushes 7 and 9 in flight and push 8 acknowledged, it is 7.
        progressed_at: The event loop time at which a push was last acknowledged.
        ticket: The highest ticket that a shard has issued to the handle.
    """

    def __init__(self) -> None:
        self.opened = self.acknowledged_below = self.ticket = 0
        self.progressed_at = -math.inf
        self._in_flight: dict[int, None] = {}  # oldest first
        self._waiting: deque[asyncio.Future[int]] = deque()

    async def open(self) -> int:
        """Wait until another push may be sent, and return its number. The caller must `close` it.

        Raises:
            DeadlineExceeded: A push ahead of this one has timed out.
        """
        if self._has_room:  # then nobody waits
            return self._take()
        turn: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        try:
            return await turn
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.exception() is None:
                self.close(turn.result())
            raise
        finally:
            del turn  # a failed future and this frame would form a reference cycle

    def close(self, sequence: int) -> None:
        """Record that push ``sequence`` is acknowledged or abandoned, and let waiting pushes start."""
        del self._in_flight[sequence]
        self.acknowledged_below = next(iter(self._in_flight), self.opened)
        while self._waiting and self._has_room:
            turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(self._take())

    def fail_waiting(self, cause: ParamserverError) -> None:
        """Fail all pushes that wait, because the shards have stopped acknowledging those in flight."""
        while self._waiting:
            turn = self._waiting.popleft()
            if not turn.done():
                text = f"the push was not sent, because an earlier one has failed: {cause}"
                turn.set_exception(DeadlineExceeded(text))

    @property
    def _has_room(self) -> bool:
        ahead = self.opened - self.acknowledged_below
        return len(self._in_flight) < MAX_IN_FLIGHT and ahead < MAX_UNACKED

    def _take(self) -> int:
        self._in_flight[self.opened] = None
        self.opened += 1
        return self.opened - 1
