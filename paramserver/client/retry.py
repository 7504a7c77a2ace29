"""Requests that are repeated until their timeout, and how those of a table find its slices again.

Each group of slices gets one request, and all groups get theirs at once. If a group's request fails it
is repeated, to whatever peers the newest map names by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar

from paramserver.base.timing import MAX_RETRY_DELAY, MIN_RETRY_DELAY, POLL_INTERVAL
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
"""Errors of a request to a run's scheduler that is out of reach, or on its way to another peer."""


class RetryState:
    """The attempts at one request ``until`` the loop's time, and the growing pauses between them."""

    def __init__(self, source: MapSource, until: float) -> None:
        self._source = source
        self._until = until
        self._time = asyncio.get_running_loop().time
        self._pause = MIN_RETRY_DELAY

    def __repr__(self) -> str:
        return f"<Attempts, the next after {self._pause:g} s>"

    @property
    def left(self) -> float:
        """The seconds left for an attempt."""
        return max(self._until - self._time(), 0.001)

    async def backoff(self) -> bool:
        """Wait before the next attempt; return False at once if there is no time left for one.

        A newer cluster map ends the wait early.
        """
        if self.left < 2 * MIN_RETRY_DELAY:
            return False
        await self._source.wait_for_newer(
            self._source.view.map.serial, min(self._pause, self.left / 2)
        )
        self._pause = min(self._pause * 2, MAX_RETRY_DELAY)
        return True


class MapPoller:
    """Looks for newer maps from `POLL_INTERVAL` after its beginning on, until its `end`."""

    def __init__(self, source: MapSource) -> None:
        self._source = source
        self._loop = asyncio.get_running_loop()
        self._alarm = self._loop.call_later(POLL_INTERVAL, self._look)

    def __repr__(self) -> str:
        return f"<MapPoller over {self._source!r}>"

    def _look(self) -> None:
        self._source.start_refresh()
        self._alarm = self._loop.call_later(POLL_INTERVAL, self._look)

    def end(self) -> None:
        """Look no more."""
        self._alarm.cancel()


async def retry_until(
    source: MapSource,
    until: float,
    ask: Callable[[float], Awaitable[T]],
    again: tuple[type[ParamserverError], ...] = (RequestFailed,),
) -> T:
    """Return the answer of ``ask``, which gets the seconds left ``until`` the loop's time.

    It is called again after an error of the classes in ``again``.
    """
    attempts = RetryState(source, until)
    while True:
        try:
            return await ask(attempts.left)
        except again:
            if not await attempts.backoff():
                raise


Send = Callable[[TableEntry, SliceGroup, float], Coroutine[Any, Any, T]]
"""Sends a group's request: gets the table's entry, the group, and the seconds left."""


async def send_to_all(
    router: Router,
    send: Send[T],
    until: float,
    wanted: Callable[[SliceGroup], bool] | None = None,
) -> list[T]:
    """Send a request to every group, or those ``wanted``, all at once; return the answers.

    ``send`` is called again if it fails, perhaps for other groups of the same slices, ``until`` the
    loop's time.

    If it takes long, newer maps are looked for meanwhile: they tell if a peer that does not answer has
    lost its slices to another.

    Raises:
        UnknownTable: the table was dropped.
        RequestFailed, NotReady: a group got no answer in time; the text names its peer.
    """
    groups = router.route()[1]
    if wanted is not None:
        groups = [group for group in groups if wanted(group)]
    watch = MapPoller(router.source)
    try:
        if len(groups) == 1:  # as of a small table; it needs no task
            return await _deliver(router, send, until, groups[0])
        return await _deliver_all(router, send, until, groups)
    finally:
        watch.end()


async def _deliver_all(
    router: Router, send: Send[T], until: float, groups: Sequence[SliceGroup]
) -> list[T]:
    answers = await gather_or_cancel(_deliver(router, send, until, group) for group in groups)
    return [answer for some in answers for answer in some]


async def _deliver(router: Router, send: Send[T], until: float, group: SliceGroup) -> list[T]:
    """Send a group's request until it is answered, or those of the groups that it fell into."""
    attempts = RetryState(router.source, until)
    while True:
        try:
            return [await send(router.route()[0], group, attempts.left)]
        except (Moved, UnknownTable, WrongAttempt) as rejection:
            if not await attempts.backoff():
                raise DeadlineExceeded(
                    f"{group.member.name} at {group.member.address} does not serve the slices that "
                    f"the cluster map assigns to it: {rejection}; if it was restarted they are "
                    "lost, and the table must be dropped"
                ) from None
        except (RequestFailed, NotReady):
            if not await attempts.backoff():
                raise
        groups = router.group(group.indices)
        if groups != [group]:
            return await _deliver_all(router, send, until, groups)
