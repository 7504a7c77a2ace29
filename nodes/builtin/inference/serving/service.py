"""The HTTP endpoints of the prediction service, and their limits."""

from __future__ import annotations

import asyncio
import bisect
import contextlib
import json
import time
from collections.abc import AsyncIterator
from functools import lru_cache
from typing import Any, cast

from aiohttp import web
from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Histogram,
    ProcessCollector,
    generate_latest,
)

from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.inference.serving.batching import Batcher
from nodes.builtin.inference.serving.costs import MAX_COST, RequestTooLarge, parsing_cost
from nodes.builtin.inference.serving.predictor import Predictor
from paramserver.base import echo, in_background
from paramserver.config import is_loopback, join_address
from paramserver.errors import UserError
from paramserver.monitor import (
    HttpConnection,
    HttpServer,
    connection_limit,
    is_allowed_host,
    listen,
)

NAMESPACE = "paramserver_predict"
"""The prefix of the metrics."""
MAX_BODY_BYTES = 16 << 20
MAX_PENDING_BYTES = 64 << 20
"""The total size of the request bodies that have arrived and are not yet answered."""
SMALL_BODY_BYTES = 4 << 10
"""A body of at most this size is always accepted, because `MAX_CONNECTIONS` bounds their total."""
SIZE_CLASSES = {
    1 << 8: 512,
    1 << 10: 128,
    1 << 12: 32,
    1 << 14: 8,
    1 << 17: 1,
    1 << 20: 1,
    MAX_BODY_BYTES: 1,
}
"""For bodies of up to each size, the number that may be parsed and not yet answered.

The others wait as bytes, which are far smaller, and only behind requests of a similar size.
"""
MAX_CONNECTIONS = 4096
MAX_ERROR_LENGTH = 1000
MIN_UPLOAD_RATE = 1000
"""Bytes per second."""
READ_TIMEOUT = 10.0
"""Seconds by which a request's body may fall behind `MIN_UPLOAD_RATE`."""
STUCK_AFTER = 30.0
"""Seconds that one batch may take before the service is no longer ready."""
SHUTDOWN_GRACE = 10.0
"""Seconds in which pending requests may finish at shutdown."""
LATENCY_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1, 2.5, 10)


class _Refusal(Exception):
    """Ends a request with an HTTP status and a one-line message."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text[:MAX_ERROR_LENGTH])  # it may quote the request
        self.status = status


class PredictionService:
    """Serves ``POST /predict`` and ``GET /model``, ``/livez``, ``/readyz`` and ``/metrics``.

    Args:
        predictor: Computes the predictions.
    """

    def __init__(self, predictor: Predictor) -> None:
        self._pending_bytes = 0
        self._sizes = list(SIZE_CLASSES)
        self._turns = [asyncio.Semaphore(count) for count in SIZE_CLASSES.values()]
        self._check_host = True
        self._registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        options: dict[str, Any] = {"namespace": NAMESPACE, "registry": registry}
        self._requests = Counter("requests", "Requests by HTTP status.", ["status"], **options)
        self._successes = self._requests.labels(200)
        self._latency = Histogram(
            "request_seconds", "Time to a prediction.", buckets=LATENCY_BUCKETS, **options
        )
        sizes = [4**power for power in range(7)]
        self._rows = Histogram("batch_rows", "Rows per forward pass.", buckets=sizes, **options)
        self._unusual = Counter(
            "unusual_values", "Values unlike those in training.", ["column", "reason"], **options
        )
        self._logged: set[tuple[str, str]] = set()
        self._batcher = Batcher(predictor, self._observe)

    def _observe(self, rows: int, counts: ValueCounts) -> None:
        """Update the metrics after a batch, and log the first unusual value of a column and reason."""
        self._rows.observe(rows)
        for event in counts.counts:
            for column, count in counts.by_column(event).items():
                self._unusual.labels(column, event.replace(" ", "_")).inc(count)
                if (event, column) not in self._logged:
                    self._logged.add((event, column))
                    (line,) = ValueCounts(True, {event: {column: count}}, counts.examples).lines()
                    echo(f"{line}; further ones are only counted in /metrics")

    @contextlib.asynccontextmanager
    async def listening(self, host: str, port: int) -> AsyncIterator[str]:
        """Serve requests while the context is open, and finish the pending requests when it exits.

        Yields:
            The bound ``host:port``.

        Raises:
            NotReady: The address cannot be bound.
        """
        server = HttpServer(self._handle, connection_limit(MAX_CONNECTIONS, 1 / 2))
        # Only a service on loopback gains from it; behind a proxy the names are unknown.
        self._check_host = is_loopback(host)
        sock = await listen(host, port, "predictions", "give --listen another address")
        listener = await asyncio.get_running_loop().create_server(
            server, sock=sock, backlog=server.limit
        )
        async with in_background(self._batcher.run()):
            try:
                yield join_address(*listener.sockets[0].getsockname()[:2])
            finally:
                listener.close()
                await server.close(SHUTDOWN_GRACE)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            return await self._route(request)
        except _Refusal as refusal:
            self._requests.labels(refusal.status).inc()
            headers = {"Retry-After": "1"} if refusal.status == 503 else None
            return web.json_response(
                {"error": str(refusal)}, status=refusal.status, headers=headers
            )

    async def _route(self, request: web.BaseRequest) -> web.StreamResponse:
        if self._check_host and not _is_local_name(request.headers.get("Host", "")):
            raise _Refusal(403, "host not allowed: use an IP address or localhost")
        match request.method, request.path:
            case "POST", "/predict":
                return await self._predict(request)
            case "GET" | "HEAD", "/readyz" if self._is_stuck():
                text = f"not ready: a batch has been computing for over {STUCK_AFTER:g} s\n"
                return web.Response(status=503, text=text)
            case "GET" | "HEAD", "/livez" | "/readyz":
                return web.Response(text="ok\n")
            case "GET" | "HEAD", "/" | "/model":
                return web.json_response(self._batcher.predictor.describe())
            case "GET" | "HEAD", "/metrics":
                body = generate_latest(self._registry)
                return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})
            case _, "/predict":
                raise _Refusal(405, "method not allowed: POST rows as JSON")
        raise _Refusal(404, "not found: use POST /predict, or GET /model, /readyz or /metrics")

    def _is_stuck(self) -> bool:
        since = self._batcher.busy_since
        return since is not None and asyncio.get_running_loop().time() - since >= STUCK_AFTER

    async def _predict(self, request: web.BaseRequest) -> web.Response:
        started = time.monotonic()
        body = await self._read(request)
        size = len(body)
        # A body must leave as much room as it takes, so large ones cannot shut out smaller ones.
        if size > SMALL_BODY_BYTES and self._pending_bytes + 2 * size > MAX_PENDING_BYTES:
            raise _Refusal(503, "too many large requests are pending: try again")
        self._pending_bytes += size
        try:
            async with self._turns[bisect.bisect_left(self._sizes, size)]:
                answer = await self._answer(body)
        except UserError as error:
            raise _Refusal(413 if isinstance(error, RequestTooLarge) else 422, str(error)) from None
        finally:
            self._pending_bytes -= size
        self._successes.inc()
        self._latency.observe(time.monotonic() - started)
        return web.json_response(text=answer)

    async def _answer(self, body: bytearray) -> str:
        document = _parse(body)
        rows = document if isinstance(document, list) else [document]
        parts: list[str] = []
        await self._batcher.predict(rows, lambda part: parts.append(json.dumps(part)[1:-1]))
        return f"[{', '.join(parts)}]" if rows is document else parts[0]

    async def _read(self, request: web.BaseRequest) -> bytearray:
        """Return a request's body, enforcing the limits on its size and arrival time."""
        if request.headers.get("Content-Encoding", "identity").lower() != "identity":
            raise _Refusal(415, "the body is compressed: send plain JSON")
        too_large = f"the body exceeds {MAX_BODY_BYTES >> 20} MiB: send fewer rows"
        if (request.content_length or 0) > MAX_BODY_BYTES:
            raise _Refusal(413, too_large)
        if request.headers.get("Expect", "").lower() == "100-continue":
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0
        content = request.content
        client = cast(HttpConnection, request.protocol)
        client.upload = bytearray()
        clock = asyncio.get_running_loop().time
        deadline = clock() + READ_TIMEOUT
        while not content.at_eof():
            if not (chunk := content.read_nowait()):
                try:
                    async with asyncio.timeout_at(deadline):
                        chunk = await content.readany()
                except TimeoutError:
                    text = f"the body arrives at less than {MIN_UPLOAD_RATE:,} bytes per second"
                    raise _Refusal(408, text) from None
            if client.upload is None:
                raise _Refusal(503, "too many uploads are in progress: try again")
            if len(client.upload) + len(chunk) > MAX_BODY_BYTES:
                raise _Refusal(413, too_large)
            client.upload += chunk
            deadline = min(deadline + len(chunk) / MIN_UPLOAD_RATE, clock() + READ_TIMEOUT)
        return client.take_upload()


@lru_cache(maxsize=16)
def _is_local_name(host: str) -> bool:
    """Return True if a Host header is an IP address or localhost, which prevents DNS rebinding.

    The result is cached, because parsing a name takes a tenth of the time of a request.
    """
    return is_allowed_host(host, ())


def _parse(body: bytearray) -> dict[str, Any] | list[Any]:
    if len(body) > SMALL_BODY_BYTES and parsing_cost(body) > MAX_COST:
        raise _Refusal(413, f"the body's values need over {MAX_COST >> 20} MiB: send fewer rows")
    try:
        document = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise _Refusal(400, f"the body is not valid JSON: {error}") from None
    if not isinstance(document, dict | list):
        raise _Refusal(400, "expected one row as a JSON object, or an array of rows")
    return document
