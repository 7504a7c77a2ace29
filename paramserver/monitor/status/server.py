"""The listening socket and lifecycle of a peer's HTTP status server.

`paramserver.monitor.status.connections` is imported on the first connection: aiohttp is a peer's
slowest import, and most peers never receive a status request.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import resource
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from paramserver.base.waiting import cancel_and_wait
from paramserver.config.address import join_address
from paramserver.errors import AddressInUse, NotReady

if TYPE_CHECKING:
    from paramserver.monitor.status.connections import HttpConnections

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 128
"""Maximum number of open connections; half of them may stream events."""
MAX_FD_FRACTION = 1 / 8
"""Maximum fraction of the file descriptor limit used for status connections."""
SEND_BUFFER = 32 * 1024
"""Kernel send buffer per connection in bytes; small, so that a stalled client is noticed early."""
ACCEPT_RETRY_INTERVAL = 1.0
"""Seconds to wait after failing to accept a connection."""
ACCEPT_GRACE = 0.3
"""Seconds that `StatusServer.close` waits for a connection that is being accepted."""


class StatusEndpoint(Protocol):
    """The interface that a peer needs from its status server."""

    async def start(
        self, host: str, port: int, advertise: str | None = None, token: str | None = None
    ) -> str:
        """Start serving, and return the address to advertise."""

    async def close(self) -> None:
        """Stop serving."""


StatusServerFactory = Callable[
    [Callable[[], dict[str, object]], Callable[[], tuple[str, str]]], StatusEndpoint
]
"""Creates a status server from the ``status`` and ``ready`` callbacks of `StatusServer`."""


def page_url(address: str, token: str | None) -> str:
    """Return the URL that opens the status page at ``address``."""
    return f"http://{address}/" + (f"?token={token}" if token is not None else "")


class StatusServer:
    """Serves a peer's status over HTTP; `paramserver.monitor.status` lists the paths and limits.

    Both callbacks run on the event loop for each request, so they must not block.

        server = StatusServer(status, ready)
        address = await server.start("127.0.0.1", 0)
        ...
        await server.close()

    Args:
        status: Returns the status document.
        ready: Returns "ok", "degraded" or "not ready", and the reason.
    """

    def __init__(
        self, status: Callable[[], dict[str, object]], ready: Callable[[], tuple[str, str]]
    ) -> None:
        self._status = status
        self._ready = ready
        self._names: tuple[str, ...] = ()
        self._token: str | None = None
        self._limit = MAX_CONNECTIONS
        self._socket: socket.socket | None = None
        self._accept_task: asyncio.Task[None] | None = None
        self._connections: HttpConnections | None = None
        self.address: str | None = None

    def __repr__(self) -> str:
        count, subscribers = (
            (len(self._connections), self._connections.subscribers) if self._connections else (0, 0)
        )
        return (
            f"<StatusServer at {self.address}, {count} of {self._limit} connections, "
            f"{subscribers} subscribers>"
        )

    async def start(
        self, host: str, port: int, advertise: str | None = None, token: str | None = None
    ) -> str:
        """Start listening.

        Args:
            host: Address to bind. A host name is bound at its first address only, so that there is
                a single port to advertise.
            port: Port to bind, or 0 for any free port.
            advertise: Name under which other machines reach this one; the host name by default. It
                replaces a wildcard `host` in the returned address.
            token: If given, every request for the status must present it; the probes need none.

        Returns:
            The server's address, such as ``127.0.0.1:41234``.

        Raises:
            AddressInUse: Another process is listening on the port.
            NotReady: `host` is not an address of this machine, or the port is not permitted.
        """
        self._socket = await _bind(host, port)
        name = advertise or socket.gethostname()
        self._names, self._token = (host, name), token
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if files != resource.RLIM_INFINITY:
            self._limit = min(MAX_CONNECTIONS, max(int(files * MAX_FD_FRACTION), 1))
        bound, bound_port = self._socket.getsockname()[:2]
        wildcard = ipaddress.ip_address(bound).is_unspecified
        self.address = join_address(name if wildcard else bound, bound_port)
        self._watch_socket(self._socket)
        return self.address

    def _watch_socket(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()

        def on_readable() -> None:
            loop.remove_reader(listener)
            self._accept_task = loop.create_task(self._accept(listener))

        self._accept_task = None
        loop.add_reader(listener, on_readable)

    async def _accept(self, listener: socket.socket) -> None:
        """Accept all pending connections, then watch the socket again."""
        try:
            if self._connections is None:
                connections_class = await asyncio.to_thread(_import_connections)
                self._connections = connections_class(
                    self._status, self._ready, self._names, self._limit, self._token
                )
            while True:
                connection, _ = listener.accept()
                connection.setblocking(False)
                await self._connections.accept(connection)
        except (BlockingIOError, ConnectionError):
            pass  # no connection is pending, or the client has already disconnected
        except (OSError, ImportError) as error:  # too many open files, a broken installation
            log.error(
                "cannot serve the status page, retrying in %g s: %s",
                ACCEPT_RETRY_INTERVAL,
                error,
            )
            await asyncio.sleep(ACCEPT_RETRY_INTERVAL)
        self._watch_socket(listener)

    async def close(self) -> None:
        """Stop listening, and finish or abort all in-flight responses within 1 s."""
        listener, self._socket, self.address = self._socket, None, None
        if listener is None:
            return
        try:
            if self._accept_task is not None:
                await asyncio.wait({self._accept_task}, timeout=ACCEPT_GRACE)
            if self._accept_task is not None:
                await cancel_and_wait(self._accept_task)
            asyncio.get_running_loop().remove_reader(listener)
            if self._connections is not None:
                await self._connections.close()
        finally:
            listener.close()


def _import_connections() -> type[HttpConnections]:
    from paramserver.monitor.status.connections import HttpConnections

    return HttpConnections


async def _bind(host: str, port: int) -> socket.socket:
    """Return a socket that listens on the first address of ``host``."""
    address = join_address(host, port)
    try:
        addresses = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        return _listen(addresses[0])
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(
                f"cannot serve the status page at {address}: the address is in use; "
                "set status.port to another port, or to 0 for any free one",
                address=address,
            ) from error
        raise NotReady(
            f"cannot serve the status page at {address}: {error.strerror or error}; set status.host "
            "to an address of this machine and status.port to a port you may use, or to 0",
            address=address,
        ) from error


def _listen(address_info: tuple[Any, ...]) -> socket.socket:
    family, kind, protocol, _, address = address_info
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted connections inherit the buffer size.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        listener.setblocking(False)
        listener.bind(address)
        # With SO_REUSEADDR, some port conflicts are reported by listen() and not by bind().
        listener.listen()
    except BaseException:
        listener.close()
        raise
    return listener
