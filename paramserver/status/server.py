"""The HTTP server of a peer's status: its socket, its start, its end.

`paramserver.status.connections`, which serves, is imported for the first visitor: it takes longer to import
than any other part of a peer, and most peers never have a visitor.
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
    from paramserver.status.connections import HttpConnections

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 128
"""The most connections at once; half of them may listen to events."""
MAX_FD_FRACTION = 1 / 8
"""The most connections as a share of the files that this process may open: the others are for peers."""
SEND_BUFFER = 32 * 1024
"""Bytes of the system's buffer for one visitor, so that it soon shows who does not read."""
ACCEPT_RETRY_INTERVAL = 1.0
"""Seconds until the next attempt to admit visitors, after one that failed."""
ACCEPT_GRACE = 0.3
"""Seconds that `StatusServer.close` waits for a visitor that is being admitted."""


class StatusEndpoint(Protocol):
    """What shows people a peer's status."""

    async def start(self, host: str, port: int, advertise: str | None = None) -> str:
        """Begin, and return the address where people find it."""

    async def close(self) -> None:
        """End it."""


StatusServerFactory = Callable[
    [Callable[[], dict[str, object]], Callable[[], tuple[str, str]]], StatusEndpoint
]
"""Makes a page from the functions that return the status document, and whether the peer is ready."""


class StatusServer:
    """Serves a peer's status; `paramserver.status` has the paths.

    ``status`` returns the status document, ``ready`` "ok", "degraded" or "not ready", and why. Both are
    called on the event loop for each request and must be quick.

        server = StatusServer(status, ready)
        address = await server.start("127.0.0.1", 0)
        ...
        await server.close()

    The number of connections is bounded, and a new one always finds a place.
    """

    def __init__(
        self, status: Callable[[], dict[str, object]], ready: Callable[[], tuple[str, str]]
    ) -> None:
        self._status = status
        self._ready = ready
        self._names: tuple[str, ...] = ()
        self._most = MAX_CONNECTIONS
        self._listening: socket.socket | None = None
        self._admitting: asyncio.Task[None] | None = None
        self._visits: HttpConnections | None = None
        self.address: str | None = None

    def __repr__(self) -> str:
        here, listeners = (len(self._visits), self._visits.listeners) if self._visits else (0, 0)
        return (
            f"<StatusServer at {self.address}, {here} of {self._most} connections, "
            f"{listeners} listeners>"
        )

    async def start(self, host: str, port: int, advertise: str | None = None) -> str:
        """Listen, and return the address where people find it, such as ``127.0.0.1:41234``.

        Port 0 is any free port. A host name is listened on at its first address only, so that there
        is one port to announce. ``advertise`` is the name by which others reach this machine, its own
        name by default. It replaces a wildcard host in the address.

        Raises:
            AddressInUse: another process listens there.
            NotReady: the host is no address of this machine, or the port is not allowed.
        """
        self._listening = await _bind(host, port)
        name = advertise or socket.gethostname()
        self._names = (host, name)
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if files != resource.RLIM_INFINITY:
            self._most = min(MAX_CONNECTIONS, max(int(files * MAX_FD_FRACTION), 1))
        bound, number = self._listening.getsockname()[:2]
        everywhere = ipaddress.ip_address(bound).is_unspecified
        self.address = join_address(name if everywhere else bound, number)
        self._await_visitor(self._listening)
        return self.address

    def _await_visitor(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()

        def visited() -> None:
            loop.remove_reader(listening)
            self._admitting = loop.create_task(self._admit(listening))

        self._admitting = None
        loop.add_reader(listening, visited)

    async def _admit(self, listening: socket.socket) -> None:
        """Admit the visitors that wait, then await the next."""
        try:
            if self._visits is None:
                visits = await asyncio.to_thread(_imported)
                self._visits = visits(self._status, self._ready, self._names, self._most)
            while True:
                connection, _ = listening.accept()
                connection.setblocking(False)
                await self._visits.admit(connection)
        except (BlockingIOError, ConnectionError):
            pass  # no other waits, or it has gone already
        except (OSError, ImportError) as error:  # too many open files, a broken installation
            log.error(
                "cannot serve the status page, trying again in %g s: %s",
                ACCEPT_RETRY_INTERVAL,
                error,
            )
            await asyncio.sleep(ACCEPT_RETRY_INTERVAL)
        self._await_visitor(listening)

    async def close(self) -> None:
        """Stop listening and end every answer under way, within 1 s."""
        listening, self._listening, self.address = self._listening, None, None
        if listening is None:
            return
        try:
            if self._admitting is not None:
                await asyncio.wait({self._admitting}, timeout=ACCEPT_GRACE)
            if self._admitting is not None:
                await cancel_and_wait(self._admitting)
            asyncio.get_running_loop().remove_reader(listening)
            if self._visits is not None:
                await self._visits.close()
        finally:
            listening.close()


def _imported() -> type[HttpConnections]:
    from paramserver.status.connections import HttpConnections

    return HttpConnections


async def _bind(host: str, port: int) -> socket.socket:
    """Return a socket that listens on the first address of ``host``."""
    where = join_address(host, port)
    try:
        found = await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        return _listen(found[0])
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(
                f"cannot serve the status page at {where}: another process listens there; "
                "set status.port to another port, or to 0 for any free one",
                address=where,
            ) from error
        raise NotReady(
            f"cannot serve the status page at {where}: {error.strerror or error}; set status.host "
            "to an address of this machine and status.port to a port you may use, or to 0",
            address=where,
        ) from error


def _listen(found: tuple[Any, ...]) -> socket.socket:
    family, kind, protocol, _, address = found
    listening = socket.socket(family, kind, protocol)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Connections inherit it.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        listening.setblocking(False)
        listening.bind(address)
        # With SO_REUSEADDR the kernel refuses some used ports only here.
        listening.listen()
    except BaseException:
        listening.close()
        raise
    return listening
