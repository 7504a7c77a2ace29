"""The paths of a peer's status server, and the answer of each."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import cache
from importlib import resources

from aiohttp import web

from paramserver.status.document import encode_json
from paramserver.status.host_check import is_allowed_host
from paramserver.status.metrics import scrape
from paramserver.status.sse import StatusBroadcaster

METHODS = ("GET", "HEAD")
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
"""The headers of every answer."""
FILES = {
    "/": ("page.html", "text/html; charset=utf-8"),
    **{
        f"/static/{name}.js": (f"{name}.js", "text/javascript; charset=utf-8")
        for name in ("page", "run", "cluster", "curves", "dom", "text")
    },
    "/static/page.css": ("page.css", "text/css; charset=utf-8"),
    "/static/icon.svg": ("icon.svg", "image/svg+xml; charset=utf-8"),
}


class StatusRoutes:
    """Answers requests for a peer's status; `StatusServer` has the same functions.

    ``names`` are the host names by which it may be asked; by address it always may.
    """

    def __init__(
        self,
        status: Callable[[], dict[str, object]],
        ready: Callable[[], tuple[str, str]],
        names: Collection[str],
    ) -> None:
        self._status = status
        self._ready = ready
        self._names = names
        self.events = StatusBroadcaster(self._document)

    def __repr__(self) -> str:
        return f"<StatusRoutes of {', '.join(self._names)}>"

    def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Return the answer to a request; one that is no `web.Response` goes on with events."""
        hosts = request.headers.getall("Host", [])
        if len(hosts) != 1 or not is_allowed_host(hosts[0], self._names):
            return error_response(
                403,
                "this name is not served here: ask by address, or by the name in cluster.advertise",
            )
        methods = METHODS if request.path != "/events" else ("GET",)
        if request.method not in methods:
            text = f"only {' and '.join(methods)} are served here"
            return error_response(405, text, Allow=",".join(methods))
        match request.path:
            case "/status":
                return _answer(self._document(), "application/json")
            case "/events":
                fields = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}
                return web.StreamResponse(headers=HEADERS | fields)
            case "/metrics":
                accept = ",".join(request.headers.getall("Accept", []))
                return _answer(*scrape(self._status, self._ready, accept))
            case "/livez":
                return _answer(b"ok\n")
            case "/readyz":
                return self._readiness()
            case path if path in FILES:
                name, content_type = FILES[path]
                return _answer(_file(name), content_type)
        return error_response(404, "no such page: / has all that this peer tells")

    def _document(self) -> bytes:
        """Return the status document as it is now."""
        return encode_json(self._status())

    def _readiness(self) -> web.Response:
        state, why = self._ready()
        text = state if state == "ok" else f"{state}: {' '.join(why.split())}"
        return _answer(f"{text}\n".encode(), status=503 if state == "not ready" else 200)


def error_response(status: int, text: str, **fields: str) -> web.Response:
    """Return an answer of one line that says why there is no other."""
    return _answer(f"{text}\n".encode(), status=status, **fields)


def _answer(
    body: bytes, content_type: str = TEXT, *, status: int = 200, **fields: str
) -> web.Response:
    headers = HEADERS | {"Content-Type": content_type} | fields
    return web.Response(status=status, body=body, headers=headers)


@cache
def _file(name: str) -> bytes:
    """Return a file of this package, which is read once."""
    return (resources.files(__package__) / "static" / name).read_bytes()
