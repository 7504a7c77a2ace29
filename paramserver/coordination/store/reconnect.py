"""Keeps a session alive across connection failures.

When a link fails, the session is suspended immediately. The client reconnects with full-jitter
exponential backoff and resumes the session, or opens a new one if it has expired.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from typing import NoReturn, cast

from paramserver.base import (
    ENSEMBLE_KEEPALIVE_FRACTION,
    KEEPALIVE_FRACTION,
    MAX_RECONNECT_DELAY,
    MIN_RECONNECT_DELAY,
    MIN_STORE_CONNECT_TIMEOUT,
    RECONNECT_BACKOFF_FRACTION,
    STORE_CONNECT_TIMEOUT_FRACTION,
    STORE_REPLY_TIMEOUT_FRACTION,
    STORE_RETRY_DELAY,
    RootCauseTaskGroup,
    echo,
)
from paramserver.coordination.store.interface import (
    Dial,
    SessionState,
    StoreLink,
    StoreSession,
    WatchKind,
)
from paramserver.coordination.store.messages import (
    AwaitEvents,
    Caller,
    CloseSession,
    KeepAlive,
    OpenSession,
    SessionOpened,
)
from paramserver.errors import (
    AuthenticationFailed,
    OutcomeUnknown,
    ParamserverError,
    RequestFailed,
    SessionExpired,
    StoreError,
    Unavailable,
    Unreachable,
)
from paramserver.rpc import RequestMessage

log = logging.getLogger(__name__)


Gate = Callable[[StoreLink, Caller, float], Awaitable[None]]

CLOSE_TIMEOUT = 1.0
"""Seconds to wait for the reply to `CloseSession`."""


@dataclass(eq=False, repr=False)
class SessionKeeper:
    """Maintains a session: sends keepalives, polls for watch events and reconnects.

    Args:
        dial: Opens a link to the server.
        host: Display name of the server.
        session: The session state to update.
        fire: Called with the path and kind of each watch that fired.
        attached: Called after each connect, with True if the session is new.

    Attributes:
        gate: If set, each new session is first passed to this function, with its link and its timeout.
            The session is used only once the function returns.
    """

    dial: Dial
    host: str
    session: StoreSession
    _: KW_ONLY
    fire: Callable[[str, WatchKind], None]
    attached: Callable[[bool], None]

    def __post_init__(self) -> None:
        self.gate: Gate | None = None
        self._link: StoreLink | None = None
        self._broken: asyncio.Future[None] | None = None
        self._caller = Caller(0, 0)
        self._last_event = 0
        self._task: asyncio.Task[None] | None = None

    @property
    def linked(self) -> bool:
        """True if the client currently has an open connection to the store's server."""
        return self._link is not None

    # Lifecycle

    async def open(self, timeout: float) -> None:
        """Open a session within ``timeout`` seconds, then maintain it in the background.

        Raises:
            Unavailable: The server was unreachable.
            NotReady: The server rejected this client.
        """
        deadline = self.session.clock() + timeout
        attempt = 0
        cause: ParamserverError | None = None
        while True:
            remaining = deadline - self.session.clock()
            # Limit each attempt: one server may hang while another is healthy.
            share = max(
                STORE_CONNECT_TIMEOUT_FRACTION * self.session.timeout, MIN_STORE_CONNECT_TIMEOUT
            )
            try:
                link = await self._attach(max(min(remaining, share), 0.001))
                break
            except (RequestFailed, StoreError) as error:
                if cause is None or remaining >= share:  # a shortened attempt's error says less
                    cause = error
                delay = backoff(attempt)
                if not attempt:
                    echo(f"waiting for the coordinator at {self.host}, {timeout:g} s at most")
                attempt += 1
                if self.session.clock() + delay >= deadline:
                    raise Unavailable(
                        f"cannot reach the coordinator at {self.host} after {timeout:g} s: {cause}"
                    ) from cause
                await asyncio.sleep(delay)
        self.start(link)

    def start(self, link: StoreLink | None) -> None:
        """Start the background task that maintains the session, using ``link`` first if given."""
        self._task = asyncio.create_task(self._run(link), name=f"session at {self.host}")
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Mark the session closed when the background task exits, to release its waiters."""
        if not task.cancelled():
            error = task.exception()
            if error is not None:
                log.error("%s: the session task crashed", self.host, exc_info=error)
        self.session.move(SessionState.CLOSED)

    async def close(self) -> None:
        """Close the session and stop the background task. Takes at most one second."""
        link = self._link
        self.session.move(SessionState.CLOSED)
        if link is not None:
            with contextlib.suppress(ParamserverError):
                await link.request(CloseSession(caller=self._caller), timeout=CLOSE_TIMEOUT)
        self._link = None
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def end_session(self) -> None:
        """Give up the current session and its ephemeral znodes, and open a new one."""
        link = self._link
        if link is not None:
            with contextlib.suppress(ParamserverError):  # the session then times out
                await link.request(CloseSession(caller=self._caller), timeout=CLOSE_TIMEOUT)
            self._fail_link(link, SessionExpired("this peer has ended its session"))
        else:
            self._expire()

    def _closed(self) -> bool:
        return self.session.state is SessionState.CLOSED

    async def _run(self, link: StoreLink | None) -> None:
        """Serve each link until it fails, then reconnect, until the session is closed."""
        attempt = 0
        while not self._closed():
            lag = self.session.lag
            timeout = self.session.timeout
            # Retry faster while the session can still be resumed before it expires.
            urgent = lag is not None and lag < timeout
            delay = backoff(
                attempt, RECONNECT_BACKOFF_FRACTION * timeout if urgent else MAX_RECONNECT_DELAY
            )
            try:
                if link is None:
                    seconds = max(STORE_CONNECT_TIMEOUT_FRACTION * timeout, MIN_RECONNECT_DELAY)
                    link = await self._attach(seconds)
                attempt = 0
                delay = backoff(0)
                await self._serve(link)
            except SessionExpired as error:
                if self._closed():
                    return
                log.debug("%s: %s: opening a new session", self.host, error)
                self._suspend(link)
                self._expire()
                delay = 0.0
            except ParamserverError as error:
                log.debug("%s: %s: %s", self.host, type(error).__name__, error)
            finally:
                broken = link
                link = None
                self._suspend(broken)
                if broken is not None:
                    await broken.close()
            await asyncio.sleep(delay)
            attempt += 1

    # Connecting

    async def _attach(self, seconds: float) -> StoreLink:
        """Connect, open or resume the session, and move it to CONNECTED."""
        session = self.session
        deadline = session.clock() + seconds
        link = await self.dial(seconds)
        opened: SessionOpened | None = None
        sent = session.clock()
        try:
            reply = await link.request(
                OpenSession(
                    session=0 if session.state is SessionState.EXPIRED else session.id,
                    timeout=session.timeout,
                ),
                timeout=max(deadline - sent, 0.001),
            )
            if reply.session != session.id and self.gate is not None:
                await self.gate(link, Caller(reply.session, reply.attachment), reply.timeout)
            opened = reply
        except SessionExpired:
            self._expire()
            raise
        finally:
            if opened is None:
                await link.close()
        if self._closed():
            await link.close()
            raise Unavailable(f"the store at {self.host} is closed")
        self._caller = Caller(opened.session, opened.attachment)
        renewed = opened.session != session.id
        session.timeout = opened.timeout
        self._link = link
        self._broken = asyncio.get_running_loop().create_future()
        if renewed:
            self._last_event = 0
        session.move(session.state, session=opened.session)
        session.acknowledge(opened.session, sent)
        session.move(SessionState.CONNECTED)
        self.attached(renewed)
        return link

    # While connected

    async def _serve(self, link: StoreLink) -> None:
        """Send keepalives and poll for watch events until the link fails."""
        async with RootCauseTaskGroup() as group:
            group.create_task(self._send_keepalives(link))
            group.create_task(self._poll_events(link))
            if self._broken is not None:
                await self._broken

    async def _send_keepalives(self, link: StoreLink) -> None:
        session = self.session
        while True:
            sent = session.clock()
            await link.request(
                KeepAlive(caller=self._caller), timeout=KEEPALIVE_FRACTION * session.timeout
            )
            session.acknowledge(self._caller.session, sent)
            delay = session.timeout * (
                KEEPALIVE_FRACTION if session.single else ENSEMBLE_KEEPALIVE_FRACTION
            )
            await asyncio.sleep(max(sent + delay - session.clock(), 0))

    async def _poll_events(self, link: StoreLink) -> None:
        while True:
            wait = self.session.timeout
            reply = await link.request(
                AwaitEvents(caller=self._caller, after=self._last_event, wait=wait),
                timeout=wait + self.session.timeout,
            )
            for number, path, kind in reply.events:
                self._last_event = max(self._last_event, number)
                self.fire(path, cast(WatchKind, kind))

    async def request[A](
        self,
        build_request: Callable[[Caller], RequestMessage[A]],
        *,
        writes: bool,
        renews: bool | None = None,
    ) -> A:
        """Send one request, without retries, and return the reply.

        Args:
            build_request: Builds the message for the current `Caller`.
            writes: True if the request has side effects.
            renews: True if an ensemble's reply renews the session. Defaults to ``writes``.

        Raises:
            Unavailable: The request was not sent, or it was a read and got no valid reply.
            OutcomeUnknown: A write was sent and got no valid reply.
            SessionExpired: The server expired the session.
            AuthenticationFailed: The credentials were rejected, or the znode's ACL is too open.
            StoreError: The server replied with an error.
        """
        session = self.session
        link = self._link
        caller = self._caller
        renews = session.single or (writes if renews is None else renews)
        if link is None:
            raise Unavailable(f"the coordinator at {self.host} cannot be reached now")
        sent = session.clock()
        try:
            reply = await link.request(
                build_request(caller), timeout=STORE_REPLY_TIMEOUT_FRACTION * session.timeout
            )
        except Unreachable as error:
            self._fail_link(link, error)
            raise Unavailable(
                f"the coordinator at {self.host} cannot be reached: {error}"
            ) from error
        except RequestFailed as error:
            self._fail_link(link, error)
            self._raise_lost(error, writes)
        except SessionExpired as error:
            self._fail_link(link, error)
            raise
        except StoreError:
            if renews:
                session.acknowledge(caller.session, sent)
            raise
        except AuthenticationFailed:
            raise
        except ParamserverError as error:
            # Not a store error: the server is out of memory or hit a bug.
            await asyncio.sleep(STORE_RETRY_DELAY)
            self._raise_lost(error, writes)
        if renews:
            session.acknowledge(caller.session, sent)
        return reply

    def _raise_lost(self, error: ParamserverError, writes: bool) -> NoReturn:
        text = f"no reply from the coordinator at {self.host}: {error}"
        raise (OutcomeUnknown(text) if writes else Unavailable(text)) from error

    # Disconnecting

    def _suspend(self, link: StoreLink | None) -> None:
        """Stop using ``link`` and suspend the session."""
        if link is None or link is not self._link:
            return
        self._link = None
        if self.session.state is SessionState.CONNECTED:
            self.session.move(SessionState.SUSPENDED)

    def _fail_link(self, link: StoreLink, error: RequestFailed | StoreError) -> None:
        """Abandon ``link`` after a request on it failed with ``error``."""
        if link is not self._link:
            return
        if self._broken is not None and not self._broken.done():
            self._broken.set_exception(error)
            self._broken.exception()
        self._suspend(link)
        if isinstance(error, SessionExpired):
            self._expire()

    def _expire(self) -> None:
        """Mark the session as expired: the server deleted its ephemeral znodes and watches."""
        if self.session.state is not SessionState.CLOSED:
            self.session.move(SessionState.EXPIRED)


_private: random.Random | None = None


def use_private_jitter() -> None:
    """Stop drawing jitter from Python's global generator, because a user's script depends on it."""
    global _private
    _private = random.Random()


def backoff(attempt: int, max_delay: float = MAX_RECONNECT_DELAY) -> float:
    """Return a retry delay in seconds: exponential backoff with full jitter, capped at 2 s.

    Source: Brooker 2015, "Exponential Backoff and Jitter", AWS Architecture Blog.
    """
    ceiling = min(MIN_RECONNECT_DELAY * 2 ** min(attempt, 10), MAX_RECONNECT_DELAY, max_delay)
    return (_private or random).uniform(0, max(ceiling, MIN_RECONNECT_DELAY))
