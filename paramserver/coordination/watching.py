"""Keeps cached views of the store current with watches, and retries after connection loss.

A watch is one-shot, carries no data and may fire spuriously. A view therefore sets its watches
before it reads, and refreshes when a watch fires, when the session state changes, and periodically.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from paramserver.base import (
    STORE_POLL_INTERVAL,
    STORE_POLL_PEERS,
    STORE_RETRY_DELAY,
    STORE_RETRY_SESSIONS,
    PauseAwareClock,
    Wakeup,
)
from paramserver.coordination.store.interface import SessionState, StoreSession, WatchKind
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import (
    AuthenticationFailed,
    Forbidden,
    NoNode,
    OutcomeUnknown,
    SessionExpired,
    Unavailable,
)

log = logging.getLogger(__name__)


CONNECTION_ERRORS = (Unavailable, OutcomeUnknown, SessionExpired)
"""Transient errors, after which an operation is retried once the session is connected."""


async def wait_to_retry(session: StoreSession, deadline: float) -> bool:
    """Wait for the retry delay or for reconnection; return False to give up at ``deadline``."""
    remaining = max(deadline - session.clock(), 0)
    if session.state is SessionState.CONNECTED:
        await asyncio.sleep(min(STORE_RETRY_DELAY, remaining))
        return session.clock() < deadline
    return await session.connected(remaining)


async def with_retries[T](
    session: StoreSession, path: str, operation: Callable[[], Awaitable[T]]
) -> T:
    """Run an idempotent ``operation`` on ``path``, retrying after connection errors.

    Raises:
        Unavailable: The store was unreachable for two session timeouts, not counting time during
            which this process was suspended.
    """
    deadline = session.clock() + STORE_RETRY_SESSIONS * session.timeout
    awake = PauseAwareClock(session.clock(), session.timeout)
    while True:
        try:
            return await operation()
        except CONNECTION_ERRORS as error:
            awake.read(session.clock())
            if not await wait_to_retry(session, deadline + awake.stalled):
                raise Unavailable(f"cannot access {path}: {error}") from error


class WatchSet:
    """The watches on the znodes that a local cache was read from, and whether that cache is stale."""

    def __init__(self, store: CoordinationStore) -> None:
        self._store = store
        self._stale = Wakeup(is_set=True)
        self._armed: dict[tuple[str, WatchKind], asyncio.Future[None]] = {}

    def arm(self, path: str, kind: WatchKind) -> bool:
        """Set a watch on ``path``; return False if one is already set."""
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
                return  # the next refresh hits the same error and reports it
            if error is not None:
                log.warning("cannot watch %s: %s", path, error)
                return
            self.invalidate()

        future.add_done_callback(fired)
        return True

    def disarm(self, path: str, kind: WatchKind) -> None:
        """Cancel the watch on ``path``."""
        future = self._armed.pop((path, kind), None)
        if future is not None:
            future.cancel()

    def invalidate(self) -> None:
        """Mark the cache as stale, so that `refresh_loop` reads the store again."""
        self._stale.set()

    async def wait_until_stale(self) -> None:
        """Wait up to one poll interval for the cache to become stale, then reset it to not stale."""
        seconds = STORE_POLL_INTERVAL * max(1.0, self._store.peers / STORE_POLL_PEERS)
        await self._stale.wait(seconds)

    async def refresh_loop(
        self,
        refresh: Callable[[], Awaitable[None]],
        *,
        on_missing_parent: Callable[[], None],
        on_denied: Callable[[str], None],
    ) -> None:
        """Refresh the cache whenever it is stale, until canceled or the store is closed.

        Args:
            refresh: Sets watches and reads the store. Retried after connection errors; errors not
                mentioned here propagate.
            on_missing_parent: Called before the retry if ``refresh`` raises `NoNode`.
            on_denied: Called with the error message if the store denies access.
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
                    log.debug("refresh failed, retrying: %s", error)
                    self.invalidate()
                    await asyncio.sleep(STORE_RETRY_DELAY)
                except NoNode as error:
                    log.warning("a parent znode of the cluster was deleted: %s", error)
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
