"""The status server's HTTP connections: served by aiohttp, with connection limits and timeouts."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Any, cast

from aiohttp import HttpVersion11, web

from paramserver.monitor.status.routes import StatusRoutes, error_response

log = logging.getLogger(__name__)

REQUEST_TIMEOUT = 15.0
"""Seconds to wait for a request, after the connection opens or after the previous response."""
SEND_TIMEOUT = 3.0
"""Seconds in which a client must read `MIN_SEND_BYTES` of a pending response."""
MIN_SEND_BYTES = 32 * 1024
SHUTDOWN_GRACE = 0.3
"""Seconds for in-flight responses to finish at shutdown, and as many again once cancelled."""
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
    """Serves at most `limit` connections; `evict_oldest` makes room for a new one.

    The other arguments are those of `StatusRoutes`.
    """

    def __init__(
        self,
        status: Callable[[], dict[str, object]],
        ready: Callable[[], tuple[str, str]],
        names: Collection[str],
        limit: int,
        token: str | None,
    ) -> None:
        self._routes = StatusRoutes(status, ready, names, token)
        self._limit = limit
        # Cancel handlers on disconnect, so that no documents are built for closed streams.
        self._server = web.Server(
            self._handle, request_factory=_build_request, handler_cancellation=True
        )

    def __len__(self) -> int:
        return len(self._open_connections())

    @property
    def subscribers(self) -> int:
        """Number of connections that are streaming events."""
        return sum(client.streaming for client in self._open_connections())

    async def accept(self, connection: socket.socket) -> None:
        """Start serving an accepted socket."""
        evict_oldest(self._open_connections(), self._limit)
        loop = asyncio.get_running_loop()
        await loop.connect_accepted_socket(lambda: HttpConnection(self._server, loop), connection)

    async def close(self) -> None:
        """Finish or abort all in-flight responses within 1 s."""
        connections = self._open_connections()
        self._routes.events.close()
        self._server.pre_shutdown()
        await self._server.shutdown(SHUTDOWN_GRACE)
        for client in connections:
            client.abort()

    def _open_connections(self) -> list[HttpConnection]:
        clients = cast("list[HttpConnection]", self._server.connections)
        return [client for client in clients if not client.closed]

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        client = cast(HttpConnection, request.protocol)
        client.idle = False
        response = self._routes.respond(request)
        if not isinstance(response, web.Response):  # an event stream
            subscribers = [other for other in self._open_connections() if other.streaming]
            evict_oldest(subscribers, max(self._limit // 2, 1))
            client.streaming = True
        await response.prepare(request)
        if client.streaming:
            await self._routes.events.stream_to(lambda event: client.send(response, event))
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

    def __init__(self, server: web.Server, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(server, loop=loop, **OPTIONS)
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


def _build_request(
    message: Any, payload: Any, protocol: Any, writer: Any, task: Any
) -> web.BaseRequest:
    """Build a request. aiohttp labels malformed ones HTTP/1.0; respond to them in HTTP/1.1."""
    if message.method == "UNKNOWN":
        message = message._replace(version=HttpVersion11)
    return web.BaseRequest(message, payload, protocol, writer, task, asyncio.get_running_loop())


def evict_oldest(clients: Iterable[HttpConnection], limit: int) -> None:
    """Abort connections until fewer than `limit` remain: idle ones first, then the oldest."""
    connections = sorted(clients, key=lambda client: (not client.idle, client.idle_since))
    for client in connections[: max(len(connections) + 1 - limit, 0)]:
        client.abort()
