"""Moves files in ranges, with several requests in flight, and retries while there is progress.

`paramserver.files.client` supplies the requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from paramserver.base import MAX_FAILED_TRANSFERS, Backoff, PauseAwareClock, gather_or_cancel
from paramserver.errors import ParamserverError

MAX_REQUESTS = 4
"""The most ranges that are in flight, which is enough to overlap reading, relaying and sending."""

OnProgress = Callable[[int], None]
"""Receives the number of bytes by which a slow request has advanced."""


class Pending(NamedTuple):
    """The result of a request that must be repeated, because the remote peer lacks the range so far.

    Attributes:
        progress: A count that changes while that peer makes progress in getting the range.
    """

    progress: int


@dataclass(eq=False, repr=False, kw_only=True)
class RangedTransfer:
    """Sends the requests for the ranges of one or more files. Create it on the event loop.

    The requests share a link, so the progress of any of them keeps all of them going.

    Args:
        timeout: The timeout of a single request, in seconds.
        patience: The seconds without progress after which the transfer fails.
        is_transient: Returns True if a request that has raised this error should be repeated.
        stalled: Takes the reason of the last failure, and returns the error that ends the transfer.
        on_progress: Called whenever ``progress`` grows, with the increase.

    Attributes:
        progress: A count that grows while the transfer makes progress.
    """

    timeout: float
    patience: float
    is_transient: Callable[[ParamserverError], bool]
    stalled: Callable[[str], ParamserverError]
    on_progress: OnProgress = lambda _: None

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = PauseAwareClock(self._loop.time(), 2 * self.timeout)
        self._requests = asyncio.Semaphore(MAX_REQUESTS)
        self._remote_progress = 0
        self.progress = 0

    def record_progress(self, amount: int) -> None:
        """Count ``amount`` as progress, which postpones the failure of the transfer."""
        if amount:
            self.progress += amount
            self.on_progress(amount)

    async def move[R](
        self, ranges: Iterable[R], send: Callable[[R, OnProgress], Awaitable[object]]
    ) -> None:
        """Call ``send`` for each range as `request` does, and for `MAX_REQUESTS` ranges at a time.

        The ranges start in the given order, but may end in any order.
        """
        remaining = iter(ranges)

        async def work() -> None:
            for one in remaining:
                await self.request(partial(send, one))

        await gather_or_cancel(work() for _ in range(MAX_REQUESTS))

    async def request[T](self, send: Callable[[OnProgress], Awaitable[T | Pending]]) -> T:
        """Call ``send`` until it returns a result other than `Pending`, and return that result.

        Raises:
            ParamserverError: ``send`` has raised an error that is not transient, or the transfer has
                made no progress for ``patience`` seconds.
        """
        failures = 0
        backoff = Backoff()

        def on_progress(size: int) -> None:
            # A request that always breaks midway must not keep the transfer going forever.
            if failures < MAX_FAILED_TRANSFERS:
                self.record_progress(size)

        async with self._requests:
            seen = self.progress
            since = self._now()
            while True:
                try:
                    result = await send(on_progress)
                except ParamserverError as error:
                    if not self.is_transient(error):
                        raise
                    reason = str(error)
                    failures += 1
                    await backoff.sleep()
                else:
                    if not isinstance(result, Pending):
                        self.record_progress(1)
                        return result
                    reason = "it does not respond"
                    self.record_progress(abs(result.progress - self._remote_progress))
                    self._remote_progress = result.progress
                now = self._now()
                if self.progress != seen:
                    seen = self.progress
                    since = now
                if now - since > self.patience:
                    raise self.stalled(reason)

    def _now(self) -> float:
        return self._clock.read(self._loop.time())
