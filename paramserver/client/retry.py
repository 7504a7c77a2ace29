"""Retries requests with exponential backoff, until a deadline that is extended by progress."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from paramserver.base import MAX_FAILED_TRANSFERS, MIN_RETRY_DELAY, Backoff
from paramserver.cluster import MapSource
from paramserver.errors import (
    AuthenticationFailed,
    NotReady,
    ParamserverError,
    RequestFailed,
    UnknownTable,
    Unsupported,
    VersionMismatch,
)

MAX_REFUSALS = 1000
"""How often an overloaded shard may extend a request's deadline, which takes over ten minutes."""
MAX_CONNECT_DELAY = 0.5
"""The most seconds between two attempts to connect to a cluster that may be starting."""
SCHEDULER_UNAVAILABLE = (RequestFailed, NotReady, UnknownTable, Unsupported)
"""The errors that mean a run's scheduler is unreachable or failing over to another peer."""


class Deadline:
    """The time at which an operation stops retrying.

    It is ``timeout`` seconds after the operation started, or after the last call of `restart`. An
    operation that queues behind others also passes ``progressed_at``, which returns the event loop time
    at which the last of them completed. The deadline is at least ``timeout`` seconds after that.
    """

    def __init__(self, timeout: float, progressed_at: Callable[[], float] | None = None) -> None:
        self.timeout = timeout
        self._progressed_at = progressed_at
        self._time = asyncio.get_running_loop().time
        self._at = self._time() + timeout
        self.frozen = False

    def restart(self) -> None:
        """Move the deadline to ``timeout`` seconds from now, unless it is ``frozen``."""
        if not self.frozen:
            self._at = self._time() + self.timeout

    @property
    def remaining(self) -> float:
        """Seconds until the deadline; negative once it has passed."""
        if self._progressed_at is not None:
            self._at = max(self._at, self._progressed_at() + self.timeout)
        return self._at - self._time()


class RetryState:
    """Tracks the delay between the retries of one request. Retries stop at ``deadline``."""

    def __init__(
        self, source: MapSource, deadline: Deadline, record: Callable[[int], None] = lambda _: None
    ) -> None:
        self._source = source
        self._record = record
        self.deadline = deadline
        self._backoff: Backoff | None = None  # until an attempt fails
        self._progressed = False
        self._failed_transfers = 0
        self._refusals = 0

    @property
    def remaining(self) -> float:
        """Seconds until the deadline; at least a millisecond."""
        return max(self.deadline.remaining, 0.001)

    def restart(self) -> None:
        """Give this request a fresh deadline and backoff, because its peer replied "keep waiting".

        The shared deadline of the operation's other requests is not extended, because their peers may
        be dead.
        """
        self.deadline = Deadline(self.deadline.timeout)
        self._backoff = None

    def on_progress(self, size: int) -> None:
        """Record that ``size`` more bytes were transferred, and restart the deadline.

        Once `MAX_FAILED_TRANSFERS` attempts have failed midway, progress no longer restarts the
        deadline. Otherwise a transfer that always breaks off would be retried forever.
        """
        self._record(size)
        self._progressed = True
        if self._failed_transfers < MAX_FAILED_TRANSFERS:
            self.deadline.restart()

    def on_overloaded(self) -> None:
        """Restart the deadline, because the shard is busy sending other replies, and has not failed."""
        self._progressed = False  # any progress was that of the replies ahead of the refusal
        self._refusals += 1
        if self._refusals <= MAX_REFUSALS:
            if self.deadline.frozen:  # it limits the wait for a step, which has arrived
                self.deadline = Deadline(self.deadline.timeout)
            self.deadline.restart()

    async def backoff(self) -> bool:
        """Wait before the next attempt; return False at once if there is no time left for one.

        A newer cluster map ends the wait early.
        """
        self._failed_transfers += self._progressed
        self._progressed = False
        if self.remaining < 2 * MIN_RETRY_DELAY:
            return False
        self._backoff = self._backoff or Backoff()
        await self._source.wait_for_newer(
            self._source.view.map.revision, min(self._backoff.next(), self.remaining / 2)
        )
        return True


async def retry_until[T](
    source: MapSource,
    deadline: float,
    request: Callable[[float], Awaitable[T]],
    retry_on: tuple[type[ParamserverError], ...] = (RequestFailed,),
) -> T:
    """Call ``request`` until it succeeds, with exponential backoff.

    Args:
        source: Provides cluster maps; a newer map ends a backoff early.
        deadline: The event loop time at which to give up and raise the last error.
        request: Makes one attempt, given the remaining seconds.
        retry_on: The errors to retry.

    Returns:
        The result of the first successful attempt.
    """
    retry = RetryState(source, Deadline(deadline - asyncio.get_running_loop().time()))
    while True:
        try:
            return await request(retry.remaining)
        except retry_on:
            if not await retry.backoff():
                raise


async def wait_for_cluster[T](connect: Callable[[], Awaitable[T]], timeout: float) -> T:
    """Call ``connect`` until it succeeds, because the cluster may be starting together with its client.

    A peer that has not started cannot be told from a wrong address: its port is closed, its name is
    unknown, or a forwarder such as ``ssh -L`` hangs up. Only a peer's own refusal is final.

    Args:
        connect: Makes one attempt, which must end by itself within ``timeout``.
        timeout: The seconds after which the error of the last complete attempt is raised.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    backoff = Backoff(limit=MAX_CONNECT_DELAY)
    failure: ParamserverError | None = None
    try:
        async with asyncio.timeout(None) as patience:
            while True:
                try:
                    return await connect()
                except AuthenticationFailed, VersionMismatch:
                    raise
                except (RequestFailed, NotReady) as error:
                    failure = error.copy()
                patience.reschedule(deadline)
                await backoff.sleep()
    except TimeoutError:
        if failure is None:
            raise
        raise type(failure)(f"{failure} (tried for {timeout:g} s)", **failure.detail) from None
