"""Dispatches the incoming requests of one connection to a handler."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from paramserver.errors import OutOfMemory, ParamserverError
from paramserver.rpc.long_poll import DeferredResponse, LongPoll
from paramserver.rpc.requests import Handler, Request, Response, to_failure
from paramserver.rpc.wire.receiver import Frame
from paramserver.rpc.wire.registry import decode

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class IncomingRequests:
    """The requests that one connection is serving.

    A `DeferredResponse` is sent from a callback. Any other asynchronous response runs in a task.

    Args:
        loop: The event loop for those tasks.
        handler: Produces the response to a request.
        respond: Sends a response, given the request's number.
        on_done: Called whenever a handler's task or long poll has finished.
    """

    loop: asyncio.AbstractEventLoop
    handler: Handler
    respond: Callable[[int, Response], None]
    on_done: Callable[[], None]

    def __post_init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._polls: dict[LongPoll, None] = {}
        self._closed = False

    def __len__(self) -> int:
        return len(self._tasks) + len(self._polls)

    def receive(self, request: Request[object], frame: Frame) -> None:
        """Decode a request's message from ``frame``, and dispatch the request."""
        try:
            request.message = decode(frame.header.kind, frame.meta)  # type: ignore[misc]
        except (Exception, asyncio.CancelledError) as error:
            self._respond_error(request, error)
            request.finish()
        else:
            self.dispatch(request)

    def dispatch(self, request: Request[object], handler: Handler | None = None) -> None:
        """Call the connection's handler or ``handler``, and send the response when it is ready."""
        later = False
        try:
            response = (handler or self.handler)(request)
            if isinstance(response, Response):
                self.respond(request.number, response)
            elif isinstance(response, DeferredResponse):
                response.poll.start(self.loop, partial(self._on_poll_end, response))
                self._polls[response.poll] = None
                later = True
            else:
                self._spawn(request, response)
                later = True
        except (Exception, asyncio.CancelledError) as error:
            self._respond_error(request, error)
        finally:
            if not later:
                request.finish()

    def _on_poll_end(self, deferred: DeferredResponse, is_ready: bool) -> None:
        poll = deferred.poll
        del self._polls[poll]
        self.dispatch(poll.request, lambda _: deferred.respond(is_ready or poll.is_ready()))
        self.on_done()

    def _spawn(self, request: Request[object], response: Awaitable[Response]) -> None:
        """Await an asynchronous response in a task; `_on_task_done` cleans up."""
        task = self.loop.create_task(self._await_response(request, response))
        try:
            task.add_done_callback(lambda task: self._on_task_done(task, request, response))
            self._tasks.add(task)
        except BaseException:
            task.cancel()
            raise

    async def _await_response(
        self, request: Request[object], response: Awaitable[Response]
    ) -> None:
        """Await a handler's response and send it."""
        self.respond(request.number, await response)

    def _on_task_done(
        self, task: asyncio.Task[None], request: Request[object], response: Awaitable[Response]
    ) -> None:
        """Finish a request whose task is done, even if the task was canceled before it started."""
        self._tasks.discard(task)
        try:
            if asyncio.iscoroutine(response):
                response.close()
            if not task.cancelled():
                error = task.exception()
                if error is not None:
                    self._respond_error(request, error)
            elif not self._closed:
                # The cancellation came from within the handler.
                self._respond_error(request, asyncio.CancelledError())
        finally:
            request.finish()
            self.on_done()

    def _respond_error(self, request: Request[object], error: BaseException) -> None:
        """Send an error reply; log exceptions that are not a `ParamserverError`."""
        name = type(request.message).__name__
        if isinstance(error, MemoryError):
            log.warning("out of memory while serving %s", request)
            error = OutOfMemory(f"out of memory while serving {name}: free memory on that peer")
        elif not isinstance(error, ParamserverError):
            log.error("error while serving %s", request, exc_info=error)
            error = ParamserverError(f"internal error while serving {name}: see that peer's log")
        self.respond(request.number, Response(to_failure(error)))

    def cancel(self) -> None:
        """Cancel all running handlers because the connection has closed."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        while self._polls:
            poll, _ = self._polls.popitem()
            poll.cancel()
            poll.request.finish()

    async def ended(self) -> None:
        """Wait until all running handlers have finished, except a handler that calls this method."""
        tasks = self._tasks - {asyncio.current_task()}
        await asyncio.gather(*tasks, return_exceptions=True)
