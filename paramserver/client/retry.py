"""Retries requests with backoff until a deadline, following slices to their new primaries.

Each group of slices gets one request, and all groups are sent concurrently. A failed request is
retried at whichever peers the newest cluster map names by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar

from paramserver.base.timing import (
    MAX_FAILED_TRANSFERS,
    MAX_RETRY_DELAY,
    MIN_RETRY_DELAY,
)
from paramserver.base.waiting import gather_or_cancel
from paramserver.client.routing import Router, SliceGroup
from paramserver.cluster.map import TableEntry
from paramserver.cluster.map_view import MapSource
from paramserver.errors import (
    DeadlineExceeded,
    Moved,
    NotReady,
    ParamserverError,
    RequestFailed,
    UnknownTable,
    Unsupported,
    WrongAttempt,
)

T = TypeVar("T")

SCHEDULER_UNAVAILABLE = (RequestFailed, NotReady, UnknownTable, Unsupported)
"""The errors that mean a run's scheduler is unreachable or failing over to another peer."""


class Deadline:
    """The end of an operation's retries: ``timeout`` seconds after its start or last progress."""

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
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
        return self._at - self._time()


class RetryState:
    """Exponential backoff for one request, up to the ``deadline`` of its operation."""

    def __init__(
        self, source: MapSource, deadline: Deadline, record: Callable[[int], None] = lambda _: None
    ) -> None:
        self._source = source
        self._record = record
        self.deadline = deadline
        self._delay = MIN_RETRY_DELAY
        self._progressed = False
        self._failed_transfers = 0

    @property
    def remaining(self) -> float:
        """Seconds until the deadline; at least a millisecond."""
        return max(self.deadline.remaining, 0.001)

    @property
    def expired(self) -> bool:
        """True if the deadline has passed."""
        return self.deadline.remaining <= 0

    def restart(self) -> None:
        """Start over with a deadline of its own, because the peer has replied "keep waiting".

        The operation's other requests keep theirs: their peers may be dead.
        """
        self.deadline = Deadline(self.deadline.timeout)
        self._delay = MIN_RETRY_DELAY

    def on_progress(self, size: int) -> None:
        """Restart the deadline, unless `MAX_FAILED_TRANSFERS` attempts have already failed midway."""
        self._record(size)
        self._progressed = True
        if self._failed_transfers < MAX_FAILED_TRANSFERS:
            self.deadline.restart()

    async def backoff(self) -> bool:
        """Wait before the next attempt; return False at once if there is no time left for one.

        A newer cluster map ends the wait early.
        """
        self._failed_transfers += self._progressed
        self._progressed = False
        if self.remaining < 2 * MIN_RETRY_DELAY:
            return False
        await self._source.wait_for_newer(
            self._source.view.map.revision, min(self._delay, self.remaining / 2)
        )
        self._delay = min(self._delay * 2, MAX_RETRY_DELAY)
        return True


async def retry_until(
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


Send = Callable[[TableEntry, SliceGroup, RetryState], Coroutine[Any, Any, T]]
"""Sends one group's request, given the table's entry, the group, and its retry state."""


async def send_to_all(
    router: Router,
    send: Send[T],
    deadline: Deadline,
    select: Callable[[SliceGroup], bool] | None = None,
    *,
    arrays: int = 1,
    slices: Sequence[int] | None = None,
) -> list[T]:
    """Send a request to each group of a table's slices concurrently, retrying failed requests.

    While a request is slow, the cluster map is polled, to learn whether a silent primary was replaced.

    Args:
        router: Groups the table's slices by primary.
        send: Sends one request. A retry may group the same slices differently.
        deadline: Nothing is retried after it. Progress of any group restarts it.
        select: If given, only the groups for which it returns True are sent.
        arrays: See `Router.route`.
        slices: If given, only these slices get a request.

    Returns:
        The replies, in slice order.

    Raises:
        UnknownTable: The table was dropped.
        RequestFailed, NotReady: A group got no reply in time; the message names its peer.
    """
    entry, groups = router.route(arrays)
    if slices is not None:
        groups = router.group(slices, arrays)
    if select is not None:
        groups = [group for group in groups if select(group)]
    router.poller.start(deadline)
    try:
        if len(groups) == 1:  # fast path for small tables: no task is needed
            return await _deliver(router, send, deadline, groups[0], arrays, entry)
        return await _deliver_all(router, send, deadline, groups, arrays)
    finally:
        router.poller.stop(deadline)


async def _deliver_all(
    router: Router, send: Send[T], deadline: Deadline, groups: Sequence[SliceGroup], arrays: int
) -> list[T]:
    replies = await gather_or_cancel(
        _deliver(router, send, deadline, group, arrays) for group in groups
    )
    return [reply for batch in replies for reply in batch]


async def _deliver(
    router: Router,
    send: Send[T],
    deadline: Deadline,
    group: SliceGroup,
    arrays: int,
    entry: TableEntry | None = None,
) -> list[T]:
    """Retry a group's request until it succeeds; regroup its slices if the cluster map changes."""
    retry = RetryState(router.source, deadline, router.record_progress)
    while True:
        try:
            return [await send(entry or router.route()[0], group, retry)]
        except (Moved, UnknownTable, WrongAttempt) as rejection:
            if not await retry.backoff():
                raise DeadlineExceeded(
                    f"{group.member.name} at {group.member.address} does not serve the slices that "
                    f"the cluster map assigns to it: {rejection}; it may have been restarted, or be "
                    "waiting for the new map: see `paramserver status`"
                ) from None
        except (RequestFailed, NotReady):
            if not await retry.backoff():
                raise
        entry, groups = None, router.group(group.indices, arrays)
        if groups != [group]:
            return await _deliver_all(router, send, retry.deadline, groups, arrays)
