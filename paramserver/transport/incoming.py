"""The requests of the other side that one side of a connection is answering."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from paramserver.errors import OutOfMemory, ParamserverError
from paramserver.transport.requests import Handler, Request, Response, to_failure
from paramserver.wire.receiver import Frame
from paramserver.wire.registry import decode

log = logging.getLogger(__name__)


class IncomingRequests:
    """Hands requests to ``handler``; an answer that takes time has a task of its own.

    ``respond`` sends the response to the request of a number. ``answered`` is called when a task has
    ended.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        handler: Handler,
        respond: Callable[[int, Response], None],
        answered: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._handler = handler
        self._respond = respond
        self._on_answered = answered
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def __repr__(self) -> str:
        return f"<IncomingRequests {len(self._tasks)}>"

    def __len__(self) -> int:
        return len(self._tasks)

    def receive(self, request: Request[object], frame: Frame) -> None:
        """Decode a request's message, and answer it."""
        try:
            request.message = decode(frame.header.kind, frame.meta)
        except (Exception, asyncio.CancelledError) as error:
            self._respond_error(request, error)
            request.finish()
        else:
            self.answer(request)

    def answer(self, request: Request[object]) -> None:
        """Hand a request to the handler, and respond."""
        later = False
        try:
            answer = self._handler(request)
            if isinstance(answer, Response):
                self._respond(request.number, answer)
            else:
                self._answer_later(request, answer)
                later = True
        except (Exception, asyncio.CancelledError) as error:
            self._respond_error(request, error)
        finally:
            if not later:
                request.finish()

    def _answer_later(self, request: Request[object], answer: Awaitable[Response]) -> None:
        """Give an answer that takes time a task of its own, which ends as told in `_answered`."""
        task = self._loop.create_task(self._answer(request, answer))
        try:
            task.add_done_callback(lambda task: self._answered(task, request, answer))
            self._tasks.add(task)
        except BaseException:
            task.cancel()
            raise

    async def _answer(self, request: Request[object], answer: Awaitable[Response]) -> None:
        """Wait for a handler's answer and send it."""
        self._respond(request.number, await answer)

    def _answered(
        self, task: asyncio.Task[None], request: Request[object], answer: Awaitable[Response]
    ) -> None:
        """End a request whose task has ended, also if the task was cancelled before it began."""
        self._tasks.discard(task)
        try:
            if asyncio.iscoroutine(answer):
                answer.close()
            if not task.cancelled():
                error = task.exception()
                if error is not None:
                    self._respond_error(request, error)
            elif not self._closed:
                # The handler was cancelled by its own doing.
                self._respond_error(request, asyncio.CancelledError())
        finally:
            request.finish()
            self._on_answered()

    def _respond_error(self, request: Request[object], error: BaseException) -> None:
        """Answer a request with an error; an error that is none of ours goes to the log."""
        name = type(request.message).__name__
        if isinstance(error, MemoryError):
            log.warning("no memory while serving %s", request)
            error = OutOfMemory(f"no memory while serving {name}: stop other programs there")
        elif not isinstance(error, ParamserverError):
            log.error("while serving %s", request, exc_info=error)
            error = ParamserverError(f"internal error while serving {name}: see that peer's log")
        self._respond(request.number, Response(to_failure(error)))

    def cancel(self) -> None:
        """Cancel every answer under way: the connection has closed."""
        self._closed = True
        for task in self._tasks:
            task.cancel()

    async def ended(self) -> None:
        """Wait until every answer under way has ended, but for the caller's own."""
        tasks = self._tasks - {asyncio.current_task()}
        await asyncio.gather(*tasks, return_exceptions=True)
