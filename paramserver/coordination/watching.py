"""Makes every view converge to the store: arms watches, then reads, again and again.

A watch says only that something changed, may fire without cause and fires once. So a view arms its
watches first, reads after, and looks again when one fires, when the session's state changes, and
from time to time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from paramserver.base.clock import PauseAwareClock
from paramserver.base.timing import STORE_POLL_INTERVAL, STORE_RETRY_DELAY, STORE_RETRY_SESSIONS
from paramserver.base.waiting import Notifier
from paramserver.coordination.store.interface import (
    CoordinationStore,
    SessionState,
    StoreSession,
    WatchKind,
)
from paramserver.errors import (
    AuthenticationFailed,
    Forbidden,
    NoNode,
    OutcomeUnknown,
    SessionExpired,
    Unavailable,
)

log = logging.getLogger(__name__)

T = TypeVar("T")

INTERRUPTIONS = (Unavailable, OutcomeUnknown, SessionExpired)
"""Errors that a recipe survives: it looks again when the session is connected."""


async def try_again(session: StoreSession, end: float) -> bool:
    """Wait until the store may answer again, or until ``end``; return True to try again."""
    left = max(end - session.clock(), 0)
    if session.state is SessionState.CONNECTED:
        await asyncio.sleep(min(STORE_RETRY_DELAY, left))
        return session.clock() < end
    return await session.connected(left)


async def patiently(session: StoreSession, path: str, work: Callable[[], Awaitable[T]]) -> T:
    """Do work that may be done twice; repeat it after interruptions of the store.

    Raises:
        Unavailable: the store could not be reached for two session timeouts, in which this process ran.
    """
    end = session.clock() + STORE_RETRY_SESSIONS * session.timeout
    awake = PauseAwareClock(session.clock(), session.timeout)
    while True:
        try:
            return await work()
        except INTERRUPTIONS as error:
            awake.read(session.clock())
            if not await try_again(session, end + awake.stalled):
                raise Unavailable(f"no answer about {path}: {error}") from error


class Watching:
    """The watches of one view, and the flag that it is stale."""

    def __init__(self, store: CoordinationStore) -> None:
        self._store = store
        self._stale = True
        self._changes = Notifier()
        self._armed: dict[tuple[str, WatchKind], asyncio.Future[None]] = {}

    def __repr__(self) -> str:
        return f"<Watching {sorted(path for path, _ in self._armed)}>"

    def arm(self, path: str, kind: WatchKind) -> bool:
        """Watch ``path``; return False if it is watched already."""
        key = (path, kind)
        if key in self._armed:
            return False
        future = self._armed[key] = self._store.watch(path, kind)

        def fired(done: asyncio.Future[None]) -> None:
            if self._armed.get(key) is done:
                del self._armed[key]
            if done.cancelled():
                return
            error = done.exception()
            if isinstance(error, Forbidden):
                return  # the look that follows finds the same, and reports it
            if error is not None:
                log.warning("cannot watch %s: %s", path, error)
                return
            self.look_again()

        future.add_done_callback(fired)
        return True

    def disarm(self, path: str, kind: WatchKind) -> None:
        """Watch ``path`` no longer."""
        future = self._armed.pop((path, kind), None)
        if future is not None:
            future.cancel()

    def look_again(self) -> None:
        """Ask for another look."""
        self._stale = True
        self._changes.notify()

    async def stale(self, seconds: float = STORE_POLL_INTERVAL) -> None:
        """Wait until the view is stale, at most ``seconds``; a new look begins then."""
        await self._changes.until(lambda: self._stale, seconds)
        self._stale = False

    async def keep_looking(
        self,
        look: Callable[[], Awaitable[None]],
        *,
        wiped: Callable[[], None],
        closed: Callable[[str], None],
    ) -> None:
        """Call ``look`` whenever the view is stale, until cancelled or the store is closed.

        Interruptions of the store are waited out. If a folder is missing, ``wiped`` is called before
        the next look. If the store does not let this peer look, ``closed`` is called with the reason.
        Other errors of ``look`` end this.
        """
        session = self._store.session
        unlisten = session.changes.subscribe(self.look_again)
        try:
            while session.state is not SessionState.CLOSED:
                await self.stale()
                if not await session.connected(STORE_POLL_INTERVAL):
                    self.look_again()
                    continue
                try:
                    await look()
                except INTERRUPTIONS as error:
                    log.debug("looking again soon: %s", error)
                    self.look_again()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                except NoNode as error:
                    log.warning("a part of the cluster's tree was deleted: %s", error)
                    wiped()
                    self.look_again()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                except (Forbidden, AuthenticationFailed) as error:
                    closed(str(error))
        finally:
            unlisten()
            self.close()

    def close(self) -> None:
        """Cancel every watch."""
        for path, kind in tuple(self._armed):
            self.disarm(path, kind)
