"""HTTP connections with limits and timeouts, for the status server and the prediction service.

aiohttp parses the requests and writes the responses. Its own runners neither bound the number of
connections nor disconnect a client that stops reading, so this module adds both.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, cast

from aiohttp import HttpVersion11, web

log = logging.getLogger(__name__)

REQUEST_TIMEOUT = 15.0
"""Seconds to wait for a request, after the connection opens or after the previous response."""
SEND_TIMEOUT = 3.0
"""Seconds in which a client must read `MIN_SEND_BYTES` of a pending response."""
MIN_SEND_BYTES = 32 * 1024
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


TEXT = "text/plain; charset=utf-8"
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Server": "paramserver",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
"""Headers added to every response."""


class HttpServer(web.Server):
    """The protocol factory of a server with at most ``limit`` connections.

    A new connection is always accepted. To make room, the server closes the connection that has been
    idle longest, or the oldest connection if none is idle.

    Args:
        respond: Returns the response to a request. It is cancelled if the client disconnects.
        limit: The maximum number of connections, of which half may stream.
    """

    def __init__(
        self, respond: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], limit: int
    ) -> None:
        super().__init__(self._handle, request_factory=_build_request, handler_cancellation=True)
        self._respond = respond
        self.limit = limit

    def __call__(self) -> HttpConnection:
        """Make room for a new connection, and return its protocol."""
        if len(self.connections) >= self.limit:
            _evict_oldest(self.clients, self.limit)
        return HttpConnection(self)

    @property
    def clients(self) -> list[HttpConnection]:
        """The open connections."""
        return [one for one in cast("list[HttpConnection]", self.connections) if not one.closed]

    async def close(self, grace: float) -> None:
        """Give responses ``grace`` seconds to finish and as many to be cancelled, then disconnect."""
        clients = self.clients
        self.pre_shutdown()
        await self.shutdown(grace)
        for client in clients:
            client.abort()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        client = cast(HttpConnection, request.protocol)
        client.idle = False
        response = await self._respond(request)
        await response.prepare(request)
        await response.write_eof()
        client.idle, client.idle_since = True, asyncio.get_running_loop().time()
        return response


class HttpConnection(web.RequestHandler):
    """One client connection, which is aborted if the client reads too slowly.

    Attributes:
        idle_since: Event loop time at which the connection opened or its last response ended.
        idle: True unless a request is being handled.
        streaming: True if the client subscribed to server-sent events.
        closed: True once the connection was lost or aborted.
    """

    def __init__(self, server: HttpServer) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, **OPTIONS)
        self._server = server
        self.idle_since = loop.time()
        self.idle = True
        self.streaming = False
        self.closed = False
        self._drained = asyncio.Event()
        self._drained.set()
        self._send_timer: asyncio.TimerHandle | None = None

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        self.closed = True
        self._socket_transport.abort()

    def start_streaming(self) -> None:
        """Mark this connection as an event stream, and end the oldest one if there are too many."""
        streams = [client for client in self._server.clients if client.streaming]
        _evict_oldest(streams, max(self._server.limit // 2, 1))
        self.streaming = True

    async def send(self, response: web.StreamResponse, data: bytes) -> None:
        """Write part of a response and wait until the write buffer has drained."""
        await response.write(data)
        await self._drained.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start serving the connection."""
        # aiohttp drops its reference to a closing transport, even while data is still buffered.
        self._socket_transport = cast(asyncio.Transport, transport)
        # With a limit of 0, writing stays paused until the buffer is completely empty.
        self._socket_transport.set_write_buffer_limits(0)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Cancel the in-flight response."""
        self.closed = True
        self._cancel_send_timer()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        """Start the send timeout: the write buffer is not empty."""
        super().pause_writing()
        self._drained.clear()
        self._check_progress(math.inf)

    def resume_writing(self) -> None:
        """Stop the send timeout: the write buffer has drained."""
        self._cancel_send_timer()
        self._drained.set()
        super().resume_writing()

    def _check_progress(self, limit: float) -> None:
        """Abort if more than `limit` bytes are still buffered; otherwise check again later."""
        buffered = self._socket_transport.get_write_buffer_size()
        if buffered > limit:
            self.abort()
        else:
            loop = asyncio.get_running_loop()
            self._send_timer = loop.call_later(
                SEND_TIMEOUT, self._check_progress, buffered - MIN_SEND_BYTES
            )

    def _cancel_send_timer(self) -> None:
        if self._send_timer is not None:
            self._send_timer.cancel()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a malformed request. An internal error is logged and not shown to the client."""
        if status < 500:
            response = error_response(status, "malformed HTTP request")
            response.force_close()
            return response
        if not isinstance(exc, ConnectionError):
            log.error("HTTP request failed", exc_info=exc)
        raise ConnectionError("closing the connection without a response")

    def log_exception(self, *args: Any, **kw: Any) -> None:
        """Log client errors that aiohttp did not expect, such as a malformed body, at debug level."""
        log.debug(*args, **kw)


def error_response(status: int, text: str, **extra_headers: str) -> web.Response:
    """Return a one-line plain-text error response with the given HTTP status."""
    return build_response(f"{text}\n".encode(), status=status, **extra_headers)


def build_response(
    body: bytes, content_type: str = TEXT, *, status: int = 200, **extra_headers: str
) -> web.Response:
    """Return a response with the security headers."""
    headers = HEADERS | {"Content-Type": content_type} | extra_headers
    return web.Response(status=status, body=body, headers=headers)


def _build_request(
    message: Any, payload: Any, protocol: Any, writer: Any, task: Any
) -> web.BaseRequest:
    """Build a request. aiohttp labels malformed ones HTTP/1.0; respond to them in HTTP/1.1."""
    if message.method == "UNKNOWN":
        message = message._replace(version=HttpVersion11)
    return web.BaseRequest(message, payload, protocol, writer, task, asyncio.get_running_loop())


def _evict_oldest(clients: Iterable[HttpConnection], limit: int) -> None:
    """Abort connections until fewer than `limit` remain: idle ones first, then the oldest."""
    connections = sorted(clients, key=lambda client: (not client.idle, client.idle_since))
    for client in connections[: max(len(connections) + 1 - limit, 0)]:
        client.abort()
