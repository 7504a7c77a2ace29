"""HTTP connections with limits and timeouts, for the status server and the prediction service.

aiohttp parses the requests and writes the responses. Its own runners neither bound the number of
connections and their memory nor disconnect a client that stops reading, so this module adds that.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, cast

from aiohttp import HttpVersion11, StreamReader, web

log = logging.getLogger(__name__)

REQUEST_TIMEOUT = 15.0
"""Seconds to wait for a request, after the connection opens or after the previous response."""
SEND_TIMEOUT = 3.0
"""Seconds in which a client must read `MIN_SEND_BYTES` of a pending response."""
MIN_SEND_BYTES = 32 * 1024
MAX_BUFFERED_BYTES = 64 << 20
"""The limit for the requests being received and the responses being sent, over all connections."""
HEAD_BYTES = 16 * 1024
"""The memory of an ordinary request's parsed headers, at most."""
MAX_IDLE_BYTES = 64 * 1024
"""A connection that may still hold more than this after a response is not kept alive."""
MAX_LINES = 256
"""The most lines of received data that are parsed at once.

Data with more lines, such as a body of tiny chunks, is parsed bit by bit, because each line takes time.
"""
SLICE_BYTES = 4096
"""The bytes that are parsed at a time from data that exceeds `MAX_LINES`."""
SLICE_INTERVAL = 0.002
"""Seconds between two turns of parsing `SLICE_BYTES`, over all connections."""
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

    Above `MAX_BUFFERED_BYTES`, it evicts the clients with the largest product of bytes and the time
    for which they have held them. Those are the slow and the greedy ones.

    Args:
        respond: Returns the response to a request. It is cancelled if the client disconnects.
        limit: The maximum number of connections, of which half may stream.

    Attributes:
        buffered: The bytes that the open connections hold.
        closing: The bytes of aborted connections, which the event loop frees in its next iteration.
    """

    def __init__(
        self, respond: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], limit: int
    ) -> None:
        super().__init__(self._handle, request_factory=_build_request, handler_cancellation=True)
        self._respond = respond
        self.limit = limit
        self.buffered = 0
        self.closing = 0
        self._throttled: deque[HttpConnection] = deque()

    def __call__(self) -> HttpConnection:
        """Make room for a new connection, and return its protocol."""
        if len(self.connections) >= self.limit:
            _evict_oldest(self.clients, self.limit)
        return HttpConnection(self)

    @property
    def clients(self) -> list[HttpConnection]:
        """The open connections."""
        return [one for one in cast("list[HttpConnection]", self.connections) if not one.closed]

    def free_memory(self) -> None:
        """Evict clients until an eighth of the memory is free, so that few calls need to sort them."""
        now = asyncio.get_running_loop().time()
        # The added second keeps a small request from outranking a large one that has just begun.
        clients = sorted(
            self.clients, key=lambda one: one.buffered * (now - one.buffered_since + 1)
        )
        while clients and self.buffered > MAX_BUFFERED_BYTES * 7 // 8:
            client = clients.pop()
            freed = len(client.take_upload())
            if client.buffered >= freed:
                client.abort()

    def throttle(self, client: HttpConnection) -> None:
        """Let a client parse its data in slices, taking turns with the other such clients."""
        if not self._throttled:
            asyncio.get_running_loop().call_later(SLICE_INTERVAL, self._parse_next_slice)
        self._throttled.append(client)

    def _parse_next_slice(self) -> None:
        client = self._throttled.popleft()
        while client.closed and self._throttled:
            client = self._throttled.popleft()
        if self._throttled:
            asyncio.get_running_loop().call_later(SLICE_INTERVAL, self._parse_next_slice)
        client.parse_slice()

    async def close(self, grace: float) -> None:
        """Give responses ``grace`` seconds to finish and as many to be cancelled, then disconnect."""
        clients = self.clients
        self.pre_shutdown()
        await self.shutdown(grace)
        for client in clients:
            client.abort()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        client = cast(HttpConnection, request.protocol)
        client.begin(request)
        response = await self._respond(request)
        await client.finish(request, response)
        return response


class HttpConnection(web.RequestHandler):
    """One client connection, which is aborted if the client reads too slowly.

    Attributes:
        idle_since: Event loop time at which the connection opened or its last response ended.
        idle: True unless a request is being handled.
        streaming: True if the client subscribed to server-sent events.
        closed: True once the connection was lost or aborted.
        buffered: The bytes that count toward `MAX_BUFFERED_BYTES`.
        buffered_since: Event loop time at which the current request or response began.
        upload: Where a handler collects a request's body. An eviction sets it to None and keeps the
            connection, so that the handler can tell the client.
    """

    def __init__(self, server: HttpServer) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, **OPTIONS)
        self._server = server
        self._clock = loop.time
        self.idle_since = loop.time()
        self.idle = True
        self.streaming = False
        self.closed = False
        self.buffered = 0
        self.buffered_since = loop.time()
        self.upload: bytearray | None = None
        self._unparsed = bytearray()
        self._unread: StreamReader | None = None
        self._drained = asyncio.Event()
        self._drained.set()
        self._send_timer: asyncio.TimerHandle | None = None

    def abort(self) -> None:
        """Close the connection immediately, discarding unsent data."""
        self._mark_closed()
        self._socket_transport.abort()

    def _mark_closed(self) -> None:
        if not self.closed:
            self._server.buffered -= self.buffered
            self._server.closing += self.buffered
        self.upload = None
        self._unparsed.clear()
        self.closed = True

    def _charge(self, size: int) -> None:
        if self.closed:
            return
        if size < -self.buffered:
            size = -self.buffered
        self.buffered += size
        self._server.buffered += size
        if size > 0 and self._server.buffered > MAX_BUFFERED_BYTES:
            self._server.free_memory()

    def data_received(self, data: bytes) -> None:
        """Parse or queue received bytes, and charge them to the server's memory limit.

        Unfinished headers and pipelined requests are charged too.
        """
        if not self.buffered:
            self.buffered_since = self._clock()
        if len(data) > HEAD_BYTES and self._server.closing > MAX_BUFFERED_BYTES // 2:
            self.abort()  # data arrives faster than evictions take effect
        elif self._unparsed and data:
            self._unparsed += data
            self._charge(len(data))
        elif data.count(b"\r") > MAX_LINES:
            self._unparsed += data
            self._charge(len(data))
            self._server.throttle(self)
        else:
            self._parse(data)

    def parse_slice(self) -> None:
        """Parse some of the data that was held back; see `MAX_LINES`."""
        data = bytes(self._unparsed[:SLICE_BYTES])
        del self._unparsed[:SLICE_BYTES]
        self._charge(-len(data))
        self._parse(data)
        if self._unparsed:
            self._server.throttle(self)

    def _parse(self, data: bytes) -> None:
        queued = len(self._messages)
        super().data_received(data)
        if self._unread is None or self._unread.is_eof():  # or else aiohttp discards the data
            self._charge(len(data) + HEAD_BYTES * (len(self._messages) - queued))

    def begin(self, request: web.BaseRequest) -> None:
        """Mark the start of a request, and stop charging its headers to the memory limit.

        Unusually large headers stay charged.

        The limit on connections bounds the memory of one request's headers each. The parser does not
        tell where a request ends, so other bytes, such as the framing of chunks, stay counted. They
        close the connection in good order once they exceed `MAX_IDLE_BYTES`.
        """
        self.idle = False
        self.buffered_since = self._clock()
        size = len(f"{request.method} {request.raw_path} HTTP/1.1\r\n\r\n")
        size += sum(len(name) + len(value) + len(": \r\n") for name, value in request.raw_headers)
        self._charge(-HEAD_BYTES - min(size, HEAD_BYTES // 2))

    def take_upload(self) -> bytearray:
        """Remove and return `upload`, whose memory the caller must bound from now on."""
        body = self.upload or bytearray()
        self.upload = None
        self._charge(-len(body))
        return body

    async def finish(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Send a response, and release its memory once the client has read it."""
        if self.upload is not None:
            self.take_upload()
        self._unread = request.content
        if self.buffered - HEAD_BYTES * len(self._messages) > MAX_IDLE_BYTES:
            response.force_close()
        size = response.content_length or 0
        self.buffered_since = self._clock()
        self._charge(size)
        await response.prepare(request)
        await response.write_eof()
        await self._drained.wait()
        self._charge(-size)
        if isinstance(response, web.Response):
            response.body = None  # aiohttp keeps the response until the next one
        self.idle = True
        self.idle_since = self._clock()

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
        self._mark_closed()
        self._server.closing -= self.buffered
        self.buffered = 0
        self._messages.clear()
        self._unread = None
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
