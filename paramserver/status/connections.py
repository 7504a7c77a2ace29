"""The connections of a status server: aiohttp serves them, within limits of number and time."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Any, cast

from aiohttp import HttpVersion11, web

from paramserver.status.routes import StatusRoutes, error_response

log = logging.getLogger(__name__)

REQUEST_TIMEOUT = 15.0
"""Seconds in which a request must be there: since the connection, or since the answer before it."""
SEND_TIMEOUT = 3.0
"""Seconds in which a visitor must take a `MIN_SEND_BYTES` of an answer."""
MIN_SEND_BYTES = 32 * 1024
SHUTDOWN_GRACE = 0.3
"""Seconds that answers under way have to end by themselves, and again to end once cancelled."""
OPTIONS: dict[str, Any] = {
    "access_log": None,
    "auto_decompress": False,
    "keepalive_timeout": REQUEST_TIMEOUT,
    "lingering_time": 1.0,
    "logger": log,
    "max_field_size": 8 * 1024,
    "max_headers": 64,
    "max_line_size": 8 * 1024,
}


class HttpConnections:
    """Serves connections, ``most`` at once; a new one always finds a place: see `evict_oldest`.

    The other arguments are those of `StatusRoutes`.
    """

    def __init__(
        self,
        status: Callable[[], dict[str, object]],
        ready: Callable[[], tuple[str, str]],
        names: Collection[str],
        most: int,
    ) -> None:
        self._site = StatusRoutes(status, ready, names)
        self._most = most
        # An answer ends with its connection, so nothing is made for listeners that have gone.
        self._server = web.Server(self._answer, request_factory=_request, handler_cancellation=True)

    def __repr__(self) -> str:
        return f"<Visits, {len(self)} of {self._most}, {self.listeners} listeners>"

    def __len__(self) -> int:
        return len(self._here())

    @property
    def listeners(self) -> int:
        """The number of connections that get events."""
        return sum(visit.listens for visit in self._here())

    async def admit(self, connection: socket.socket) -> None:
        """Serve a connection from now on."""
        evict_oldest(self._here(), self._most)
        loop = asyncio.get_running_loop()
        await loop.connect_accepted_socket(lambda: HttpConnection(self._server, loop), connection)

    async def close(self) -> None:
        """End every answer under way, within 1 s."""
        here = self._here()
        self._site.events.close()
        self._server.pre_shutdown()
        await self._server.shutdown(SHUTDOWN_GRACE)
        for visit in here:
            visit.cut()

    def _here(self) -> list[HttpConnection]:
        visits = cast("list[HttpConnection]", self._server.connections)
        return [visit for visit in visits if not visit.ended]

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        visit = cast(HttpConnection, request.protocol)
        visit.idle = False
        answer = self._site.answer(request)
        if not isinstance(answer, web.Response):  # it goes on with events
            listeners = [other for other in self._here() if other.listens]
            evict_oldest(listeners, max(self._most // 2, 1))
            visit.listens = True
        await answer.prepare(request)
        if visit.listens:
            await self._site.events.send_to(lambda event: visit.send(answer, event))
        await answer.write_eof()
        visit.idle, visit.since = True, asyncio.get_running_loop().time()
        return answer


class HttpConnection(web.RequestHandler):
    """One connection. It is cut if the visitor does not take what is sent.

    ``since`` is the loop's time of the connection or of its last answer.
    """

    def __init__(self, server: web.Server, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(server, loop=loop, **OPTIONS)
        self.since = loop.time()
        self.idle = True
        self.listens = False
        self.ended = False
        self._taken = asyncio.Event()
        self._taken.set()
        self._check: asyncio.TimerHandle | None = None

    def cut(self) -> None:
        """End the connection at once; what the visitor has not taken is lost."""
        self.ended = True
        self._link.abort()

    async def send(self, answer: web.StreamResponse, data: bytes) -> None:
        """Send a part of an answer, and wait until the visitor has taken it."""
        await answer.write(data)
        await self._taken.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to serve."""
        # aiohttp forgets a transport that it closes, even if that waits for the visitor.
        self._link = cast(asyncio.Transport, transport)
        # Bytes count as taken only once none of them waits in this process.
        self._link.set_write_buffer_limits(0)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        """End the answer under way."""
        self.ended = True
        self._stop_checks()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        """Watch the visitor from now on: something waits to be taken."""
        super().pause_writing()
        self._taken.clear()
        self._check_progress(math.inf)

    def resume_writing(self) -> None:
        """Go on: everything has been taken."""
        self._stop_checks()
        self._taken.set()
        super().resume_writing()

    def _check_progress(self, most: float) -> None:
        """Cut the visitor if more than ``most`` bytes wait for it; else look again later."""
        left = self._link.get_write_buffer_size()
        if left > most:
            self.cut()
        else:
            loop = asyncio.get_running_loop()
            self._check = loop.call_later(SEND_TIMEOUT, self._check_progress, left - MIN_SEND_BYTES)

    def _stop_checks(self) -> None:
        if self._check is not None:
            self._check.cancel()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer a malformed request. A failure is logged, and the visitor is not told its cause."""
        if status < 500:
            answer = error_response(status, "this is no HTTP request that is understood here")
            answer.force_close()
            return answer
        if not isinstance(exc, ConnectionError):
            log.error("cannot answer a visitor of the status page", exc_info=exc)
        raise ConnectionError("this request gets no answer")

    def log_exception(self, *args: Any, **kw: Any) -> None:
        """Log what aiohttp did not expect of a visitor, such as a malformed body: no fault of ours."""
        log.debug(*args, **kw)


def _request(message: Any, payload: Any, protocol: Any, writer: Any, task: Any) -> web.BaseRequest:
    """Return a request; a malformed one, for aiohttp of HTTP/1.0, gets an answer of HTTP/1.1 too."""
    if message.method == "UNKNOWN":
        message = message._replace(version=HttpVersion11)
    return web.BaseRequest(message, payload, protocol, writer, task, asyncio.get_running_loop())


def evict_oldest(visits: Iterable[HttpConnection], most: int) -> None:
    """Cut visits until there is room for one more among ``most``.

    Those that wait for no answer go first, and among equals the oldest.
    """
    here = sorted(visits, key=lambda visit: (not visit.idle, visit.since))
    for visit in here[: max(len(here) + 1 - most, 0)]:
        visit.cut()
