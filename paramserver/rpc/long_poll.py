"""Holds a request until a condition is met. Every BSP push waits in this way, so it takes no task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

from paramserver.base import Notifier
from paramserver.rpc.requests import HandlerResult, Request, Response, await_response
from paramserver.rpc.wire.messages import Progress


@dataclass(slots=True, eq=False)
class LongPoll:
    """A request's wait for a condition, which may depend on a transfer such as replication.

    The transfer's progress restarts the timeout, and is relayed to the requester.

    Attributes:
        request: The request that waits.
        is_ready: The condition. An error that it raises ends the wait, and fails the request.
        changes: Notified when ``is_ready`` or ``transferred`` may have changed.
        timeout: Seconds to wait without progress.
        transferred: Returns a running count of transferred bytes.
        topic: See `Notifier`.
    """

    request: Request[object]
    is_ready: Callable[[], bool]
    changes: Notifier
    timeout: float
    transferred: Callable[[], int] = lambda: 0
    topic: str | None = None
    _on_end: Callable[[bool], None] | None = field(init=False, default=None)
    _loop: asyncio.AbstractEventLoop = field(init=False)
    _timer: asyncio.TimerHandle = field(init=False)
    _waiter: asyncio.Future[None] = field(init=False)
    _reported: int = field(init=False)

    async def wait(self) -> bool:
        """Wait in the calling task; return True if the condition holds, and False on timeout."""
        if self.is_ready():
            return True
        ended = asyncio.Event()
        self.start(asyncio.get_running_loop(), lambda _: ended.set())
        try:
            await ended.wait()
        finally:
            self.cancel()
        return self.is_ready()

    def start(self, loop: asyncio.AbstractEventLoop, on_end: Callable[[bool], None]) -> None:
        """Start to wait for the condition, which the caller has just found to be false.

        ``on_end`` is called with True once the condition holds. It is called with False if the wait
        times out or the condition raises an error, and should then evaluate the condition itself.
        """
        self._loop = loop
        self._reported = self.transferred()
        self._watch()
        self._timer = loop.call_later(self.timeout, self._end, False)
        self._on_end = on_end

    def cancel(self) -> None:
        """Stop waiting, without a call of ``on_end``."""
        if self._on_end is not None:
            self._on_end = None
            self._timer.cancel()
            self._waiter.remove_done_callback(self._check)
            self.changes.remove_waiter(self._waiter)

    def _watch(self) -> None:
        self._waiter = self.changes.add_waiter(self._loop, self.topic)
        self._waiter.add_done_callback(self._check)

    def _check(self, _: object) -> None:
        if self._on_end is None:
            return
        try:
            if not (is_ready := self.is_ready()):
                self._watch()
                self._relay_progress()
                return
        except Exception:
            is_ready = False
        self._end(is_ready)

    def _relay_progress(self) -> None:
        if (size := self.transferred() - self._reported) > 0:
            self._reported += size
            self._timer.cancel()
            self._timer = self._loop.call_later(self.timeout, self._end, False)
            self.request.connection.send_progress(Progress(size), self.request.number)

    def _end(self, is_ready: bool) -> None:
        if (on_end := self._on_end) is not None:
            self.cancel()
            on_end(is_ready)


@dataclass(slots=True, eq=False)
class DeferredResponse:
    """A response that is built and sent only when a `LongPoll` has ended.

    A handler returns it in place of a `Response` if the request has to wait for a condition.

    Attributes:
        poll: The wait, which has not started.
        respond: Builds the response, given whether the condition holds at that very moment.
    """

    poll: LongPoll
    respond: Callable[[bool], HandlerResult]

    def __await__(self) -> Generator[Any, None, Response]:
        """Wait in the task of a handler that is a coroutine."""
        is_ready = yield from self.poll.wait().__await__()
        return (yield from await_response(self.respond(is_ready)).__await__())
