"""The routes of a peer's status server."""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import cast

from aiohttp import web

from paramserver.base import encode_json
from paramserver.config import StatusTokens
from paramserver.monitor.status.connections import (
    HEADERS,
    HttpConnection,
    build_response,
    error_response,
)
from paramserver.monitor.status.document import Status
from paramserver.monitor.status.host_check import is_allowed_host
from paramserver.monitor.status.metrics import scrape
from paramserver.monitor.status.sse import StatusBroadcaster
from paramserver.monitor.status.text import summarize

METHODS = ("GET", "HEAD")
PROBES = ("/livez", "/readyz")
SCRIPTS = ("page", "rows", "run", "health", "cluster", "curves", "speed", "workers", "dom", "text")
STATIC_FILES = {
    "/": ("page.html", "text/html; charset=utf-8"),
    **{f"/static/{name}.js": (f"{name}.js", "text/javascript; charset=utf-8") for name in SCRIPTS},
    "/static/page.css": ("page.css", "text/css; charset=utf-8"),
    "/static/icon.svg": ("icon.svg", "image/svg+xml; charset=utf-8"),
}


@dataclass(eq=False, repr=False)
class StatusRoutes:
    """Maps status requests to responses.

    Args:
        status: Returns the status document.
        ready: Returns the readiness state and its reason.
        gather: Returns the document for ``/status`` and ``/events``, if that is not ``status``.
        names: Host names accepted in the Host header, in addition to IP addresses and localhost.
        tokens: If not None, every request must present one of the tokens that it lists, except for the
            health probes and the page's static files.
    """

    status: Callable[[], Status]
    ready: Callable[[], tuple[str, str]]
    gather: Callable[[], Awaitable[Status]] | None
    names: Collection[str]
    tokens: StatusTokens | None

    def __post_init__(self) -> None:
        self.events = StatusBroadcaster(self._document)

    async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
        """Return the response to `request`, or send it if it is an event stream."""
        hosts = request.headers.getall("Host", [])
        if len(hosts) != 1 or not is_allowed_host(hosts[0], self.names):
            text = "host not allowed: use an IP address or the name in cluster.advertise"
            return error_response(403, text)
        methods = METHODS if request.path != "/events" else ("GET",)
        if request.method not in methods:
            text = f"method not allowed: use {' or '.join(methods)}"
            return error_response(405, text, Allow=",".join(methods))
        authorized = self._is_authorized(request)
        if not authorized and request.path not in PROBES:
            text = (
                "a token is required: add ?token=TOKEN to the URL, or send the header "
                "`Authorization: Bearer TOKEN`; `paramserver status --token` prints it"
            )
            return error_response(401, text, **{"WWW-Authenticate": "Bearer"})
        match request.path:
            case "/status":
                return build_response(await self._document(), "application/json")
            case "/events":
                return await self._stream_events(request)
            case "/metrics":
                accept = ",".join(request.headers.getall("Accept", []))
                return build_response(*scrape(self.status(), accept))
            case "/livez":
                return build_response(b"ok\n")
            case "/readyz":
                return self._readiness(details=authorized)
            case path if path in STATIC_FILES:
                name, content_type = STATIC_FILES[path]
                return build_response(_static_file(name), content_type)
        return error_response(404, "not found: the status page is at /")

    async def _stream_events(self, request: web.BaseRequest) -> web.StreamResponse:
        extra_headers = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
        response = web.StreamResponse(headers=HEADERS | extra_headers)
        client = cast(HttpConnection, request.protocol)
        client.start_streaming()
        await response.prepare(request)
        await self.events.stream_to(
            lambda event: client.send(response, event), lambda: self._is_authorized(request)
        )
        return response

    def _is_authorized(self, request: web.BaseRequest) -> bool:
        """Check the bearer token (RFC 6750). A browser's EventSource can send it only in the URL."""
        if self.tokens is None or request.path.startswith("/static/"):
            return True
        scheme, _, given = request.headers.get("Authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            given = request.query.get("token", "")
        return given.isascii() and any(
            hmac.compare_digest(given.strip(), token) for token in self.tokens()
        )

    async def _document(self) -> bytes:
        """Return the current status document as JSON."""
        return encode_json(await self.gather() if self.gather else self.status())

    def _readiness(self, *, details: bool) -> web.Response:
        """Return the state and, as ``details``, the other problems, the runs and the checkpoints.

        A degraded peer is ready. Problems concern the whole cluster, so failing the probe would make
        every pod unready at once, and halt the rollout that may be the remedy.
        """
        state, reason = self.ready()
        lines = [state if state == "ok" else f"{state}: {reason}"]
        if details:
            status = self.status()
            if "health" in status:
                others = status["health"]["problems"][0 if state == "ok" else 1 :]
                lines += [f"also: {problem['message']}" for problem in others]
                lines += summarize(status)
        text = "".join(f"{' '.join(line.split())}\n" for line in lines)
        return build_response(
            text.encode(errors="replace"), status=503 if state == "not ready" else 200
        )


@cache
def _static_file(name: str) -> bytes:
    """Return the contents of a file in ``static/``; each is read once."""
    return (resources.files(__package__) / "static" / name).read_bytes()
