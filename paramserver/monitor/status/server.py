"""The listening socket and lifecycle of a peer's HTTP status server.

The modules that need aiohttp are imported on the first connection: aiohttp is a peer's
slowest import, and most peers never receive a status request.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import importlib
import ipaddress
import logging
import resource
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from paramserver.base import cancel_and_wait, reachable_address
from paramserver.config import StatusTokens, join_address
from paramserver.errors import AddressInUse, NotReady
from paramserver.monitor.status.document import Status

if TYPE_CHECKING:
    from paramserver.monitor.status.connections import HttpServer

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 128
"""Maximum number of open connections; half of them may stream events."""
MAX_FD_FRACTION = 1 / 8
"""Maximum fraction of the file descriptor limit used for status connections."""
SEND_BUFFER = 32 * 1024
"""Kernel send buffer per connection in bytes; small, so that a stalled client is noticed early."""
ACCEPT_RETRY_INTERVAL = 1.0
"""Seconds to wait after failing to accept a connection."""
SHUTDOWN_GRACE = 0.3
"""Seconds for in-flight responses to finish at shutdown, and as many again once cancelled."""


class StatusEndpoint(Protocol):
    """The interface that a peer needs from its status server."""

    async def start(
        self, host: str, port: int, advertise: str | None = None, tokens: StatusTokens | None = None
    ) -> str:
        """Start serving, and return the address to advertise."""

    async def close(self) -> None:
        """Stop serving."""


StatusServerFactory = Callable[
    [Callable[[], Status], Callable[[], tuple[str, str]], Callable[[], Awaitable[Status]]],
    StatusEndpoint,
]
"""Creates a status server from the callbacks of `StatusServer`."""


def page_url(address: str, tokens: StatusTokens | None) -> str:
    """Return the URL that opens the status page at ``address``."""
    return f"http://{address}/" + (f"?token={tokens()[0]}" if tokens is not None else "")


class StatusServer:
    """Serves a peer's status over HTTP; `paramserver.monitor.status` lists the paths and limits.

    The callbacks run on the event loop for each request, so they must not block.

        server = StatusServer(status, ready)
        address = await server.start("127.0.0.1", 0)
        ...
        await server.close()

    Args:
        status: Returns the status document from what this peer knows, for metrics and probes.
        ready: Returns "ok", "degraded" or "not ready", and the reason.
        gather: Returns the whole status document, if that takes requests to other peers.
    """

    def __init__(
        self,
        status: Callable[[], Status],
        ready: Callable[[], tuple[str, str]],
        gather: Callable[[], Awaitable[Status]] | None = None,
    ) -> None:
        self._gather = gather
        self._status = status
        self._ready = ready
        self._limit = connection_limit(MAX_CONNECTIONS, MAX_FD_FRACTION)
        self._cleanup = contextlib.AsyncExitStack()
        self._accepting: asyncio.Task[None] | None = None
        self._http: HttpServer | None = None
        self.address: str | None = None

    def __repr__(self) -> str:
        clients = self._http.clients if self._http is not None else []
        return (
            f"<StatusServer at {self.address}, {len(clients)} of {self._limit} connections, "
            f"{sum(client.streaming for client in clients)} subscribers>"
        )

    async def start(
        self, host: str, port: int, advertise: str | None = None, tokens: StatusTokens | None = None
    ) -> str:
        """Start listening.

        Args:
            host: Address to bind. A host name is bound at its first address only, so that there is
                a single port to advertise.
            port: Port to bind, or 0 for any free port.
            advertise: The host at which other machines reach this one; by default an IP address. It
                replaces a wildcard `host` in the returned address.
            tokens: If given, every request for the status must present one of the tokens that it lists
                at that time; the probes need none.

        Returns:
            The server's address, such as ``127.0.0.1:41234``.

        Raises:
            AddressInUse: Another process is listening on the port.
            NotReady: `host` is not an address of this machine, or the port is not permitted.
        """
        fix = "set status.port to another port or to 0, or set status.host to a local address"
        listener = await listen(host, port, "the status page", fix)
        self._cleanup.callback(listener.close)
        # Accepted connections inherit the buffer size.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        bound, bound_port = listener.getsockname()[:2]
        if ipaddress.ip_address(bound).is_unspecified:
            bound = advertise or await asyncio.to_thread(reachable_address, (), listener.family)
        self.address = join_address(bound, bound_port)
        names = host, socket.gethostname(), advertise or host
        self._accepting = asyncio.create_task(self._accept(listener, names, tokens))
        return self.address

    async def _accept(
        self, listener: socket.socket, names: Sequence[str], tokens: StatusTokens | None
    ) -> None:
        """Accept connections one at a time, so that a burst cannot exceed the limit."""
        loop = asyncio.get_running_loop()
        while True:
            await _until_readable(listener)
            try:
                http = self._http = self._http or await self._open_http(names, tokens)
                await loop.connect_accepted_socket(http, listener.accept()[0])
            except BlockingIOError, ConnectionError:
                pass  # the client has already disconnected
            except (OSError, ImportError) as error:  # too many open files, a broken installation
                text = "cannot serve the status page, retrying in %g s: %s"
                log.error(text, ACCEPT_RETRY_INTERVAL, error)
                await asyncio.sleep(ACCEPT_RETRY_INTERVAL)

    async def _open_http(self, names: Sequence[str], tokens: StatusTokens | None) -> HttpServer:
        await asyncio.to_thread(importlib.import_module, "paramserver.monitor.status.routes")
        from paramserver.monitor.status.connections import HttpServer
        from paramserver.monitor.status.routes import StatusRoutes

        routes = StatusRoutes(self._status, self._ready, self._gather, names, tokens)
        http = HttpServer(routes.respond, self._limit)
        self._cleanup.push_async_callback(http.close, SHUTDOWN_GRACE)
        self._cleanup.callback(routes.events.close)
        return http

    async def close(self) -> None:
        """Stop listening, and finish or abort all in-flight responses within 1 s."""
        self.address = None
        async with self._cleanup:
            if self._accepting is not None:
                await cancel_and_wait(self._accepting)


def connection_limit(most: int, fraction: float) -> int:
    """Return how many connections a server may keep open without exhausting file descriptors.

    That is ``fraction`` of the process's limit on open files, but at most ``most``.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return most if files == resource.RLIM_INFINITY else min(most, max(int(files * fraction), 1))


async def listen(host: str, port: int, what: str, fix: str) -> socket.socket:
    """Return a non-blocking socket that listens on the first address of ``host``.

    Raises:
        NotReady: The address cannot be bound, or is in use (`AddressInUse`). The message says that
            ``what`` cannot be served, and ends with ``fix``.
    """
    try:
        found = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        family, *_, bound = found[0]
        # A server on "::" also accepts IPv4 clients.
        both = bound[0] == "::" and socket.has_dualstack_ipv6()
        listener = socket.create_server(bound, family=family, dualstack_ipv6=both)
    except OSError as error:
        kind = AddressInUse if error.errno == errno.EADDRINUSE else NotReady
        address = join_address(host, port)
        reason = str(error.strerror or error).split(" (while")[0]
        raise kind(f"cannot serve {what} at {address}: {reason}; {fix}", address=address) from error
    listener.setblocking(False)
    return listener


async def _until_readable(listener: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(listener, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(listener)
