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

CONNECTION_ERRORS = (Unavailable, OutcomeUnknown, SessionExpired)
"""Errors that a recipe survives: it looks again when the session is connected."""


async def wait_to_retry(session: StoreSession, deadline: float) -> bool:
    """Wait until the store may answer again, or until ``deadline``; return True to try again."""
    remaining = max(deadline - session.clock(), 0)
    if session.state is SessionState.CONNECTED:
        await asyncio.sleep(min(STORE_RETRY_DELAY, remaining))
        return session.clock() < deadline
    return await session.connected(remaining)


async def with_retries(
    session: StoreSession, path: str, operation: Callable[[], Awaitable[T]]
) -> T:
    """Do work that may be done twice; repeat it after interruptions of the store.

    Raises:
        Unavailable: the store could not be reached for two session timeouts, in which this process ran.
    """
    deadline = session.clock() + STORE_RETRY_SESSIONS * session.timeout
    awake = PauseAwareClock(session.clock(), session.timeout)
    while True:
        try:
            return await operation()
        except CONNECTION_ERRORS as error:
            awake.read(session.clock())
            if not await wait_to_retry(session, deadline + awake.stalled):
                raise Unavailable(f"no answer about {path}: {error}") from error


class WatchSet:
    """The watches of one view, and the flag that it is stale."""

    def __init__(self, store: CoordinationStore) -> None:
        self._store = store
        self._stale = True
        self._changes = Notifier()
        self._armed: dict[tuple[str, WatchKind], asyncio.Future[None]] = {}

    def __repr__(self) -> str:
        return f"<WatchSet {sorted(path for path, _ in self._armed)}>"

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
            self.invalidate()

        future.add_done_callback(fired)
        return True

    def disarm(self, path: str, kind: WatchKind) -> None:
        """Watch ``path`` no longer."""
        future = self._armed.pop((path, kind), None)
        if future is not None:
            future.cancel()

    def invalidate(self) -> None:
        """Ask for another look."""
        self._stale = True
        self._changes.notify()

    async def wait_until_stale(self, seconds: float = STORE_POLL_INTERVAL) -> None:
        """Wait until the view is stale, at most ``seconds``; a new look begins then."""
        await self._changes.until(lambda: self._stale, seconds)
        self._stale = False

    async def refresh_loop(
        self,
        refresh: Callable[[], Awaitable[None]],
        *,
        on_missing_parent: Callable[[], None],
        on_denied: Callable[[str], None],
    ) -> None:
        """Call ``refresh`` whenever the view is stale, until cancelled or the store is closed.

        Interruptions of the store are waited out. If a folder is missing, ``on_missing_parent`` is called before
        the next look. If the store does not let this peer look, ``on_denied`` is called with the reason.
        Other errors of ``refresh`` end this.
        """
        session = self._store.session
        unsubscribe = session.changes.subscribe(self.invalidate)
        try:
            while session.state is not SessionState.CLOSED:
                await self.wait_until_stale()
                if not await session.connected(STORE_POLL_INTERVAL):
                    self.invalidate()
                    continue
                try:
                    await refresh()
                except CONNECTION_ERRORS as error:
                    log.debug("looking again soon: %s", error)
                    self.invalidate()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                except NoNode as error:
                    log.warning("a part of the cluster's tree was deleted: %s", error)
                    on_missing_parent()
                    self.invalidate()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                except (Forbidden, AuthenticationFailed) as error:
                    on_denied(str(error))
        finally:
            unsubscribe()
            self.close()

    def close(self) -> None:
        """Cancel every watch."""
        for path, kind in tuple(self._armed):
            self.disarm(path, kind)
