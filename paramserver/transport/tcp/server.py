"""Accepts connections at one address; one handler answers the requests of all."""

from __future__ import annotations

import asyncio
import errno
import logging
from pathlib import Path

from paramserver.config.address import join_address
from paramserver.errors import AddressInUse, ConnectionLost, NotReady
from paramserver.transport.receive_budget import BodyProgress, ReceiveBudget, slowest_first
from paramserver.transport.requests import Handler
from paramserver.transport.tcp import same_host
from paramserver.transport.tcp.connection import HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, Connection
from paramserver.wire.frames import Limits
from paramserver.wire.handshake import Identity, ServerHandshake

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 1024
"""The most connections at once, those in the handshake included."""
LOOK_EVERY = 0.5
"""Seconds between two looks for bodies that stand still while others wait for room."""


class Server:
    """Serves ``handler`` at one address."""

    def __init__(
        self,
        identity: Identity,
        secret: bytes,
        handler: Handler,
        *,
        limits: Limits | None = None,
        budget: ReceiveBudget | None = None,
        most_connections: int = MAX_CONNECTIONS,
        handshake_timeout: float = HANDSHAKE_TIMEOUT,
        idle_timeout: float = IDLE_TIMEOUT,
    ) -> None:
        self._identity = identity
        self._secret = secret
        self._handler = handler
        self._limits = limits if limits is not None else Limits()
        self._budget = budget if budget is not None else ReceiveBudget()
        self._most = most_connections
        self._handshake_timeout = handshake_timeout
        self._patience = idle_timeout
        self._servers: list[asyncio.Server] = []
        self._timer: asyncio.TimerHandle | None = None
        self._arriving: dict[Connection, BodyProgress] = {}
        self._path: Path | None = None
        self._connections: dict[Connection, None] = {}
        self.address = ""

    def __repr__(self) -> str:
        return f"<Server at {self.address or 'no address'}, {len(self._connections)} connections>"

    @property
    def connections(self) -> list[Connection]:
        """The connections accepted and not closed, the oldest first."""
        return list(self._connections)

    async def listen(self, host: str, port: int) -> str:
        """Listen at host:port, at any free port if ``port`` is 0; return the address as bound.

        Raises:
            AddressInUse: another process has the port.
            NotReady: the address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        try:
            if host.startswith("unix:"):
                self._path = Path(host[5:])
                self._servers.append(await loop.create_unix_server(self._accept, self._path))
                self._path.chmod(0o600)
                self.address = host
            else:
                server = await loop.create_server(self._accept, host, port)
                self._servers.append(server)
                bound = server.sockets[0].getsockname()[1]
                self.address = join_address(host, bound)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise AddressInUse(
                    f"port {port} of {host} is in use by another process: choose another "
                    "cluster.port (0 takes any free one), or end that process"
                ) from error
            raise NotReady(
                f"cannot listen at {join_address(host, port)}: {error.strerror or error}: set "
                "cluster.host to an address of this machine"
            ) from error
        self._timer = loop.call_later(LOOK_EVERY, self._look_for_stalls)
        return self.address

    async def announce(self, address: str) -> None:
        """Serve this user's processes on this machine over a Unix socket too.

        They find it by ``address``, at which all peers know this server.
        """
        bound = same_host.bind(address)
        if bound is not None:
            loop = asyncio.get_running_loop()
            self._servers.append(await loop.create_unix_server(self._accept, sock=bound))

    def _accept(self) -> Connection:
        connection = Connection(
            ServerHandshake(self._identity, self._secret, self._patience),
            self._limits,
            handler=self._handler,
            budget=self._budget,
            handshake_timeout=self._handshake_timeout,
        )
        if len(self._connections) >= self._most:
            self._make_room(connection)
        self._connections[connection] = None
        connection.add_close_callback(lambda: self._connections.pop(connection, None))
        return connection

    def _make_room(self, newcomer: Connection) -> None:
        """Refuse one connection: the oldest still in the handshake, else the newcomer."""
        strangers = (one for one in self._connections if not one.opened.done())
        log.warning("refusing a connection: there are %d already", self._most)
        next(strangers, newcomer).refuse(
            NotReady(f"{self._identity.name} has {self._most} connections already: try again later")
        )

    def _look_for_stalls(self) -> None:
        """End connections whose bodies stand still while others have no room, the slowest first."""
        self._timer = asyncio.get_running_loop().call_later(LOOK_EVERY, self._look_for_stalls)
        before, self._arriving = self._arriving, {}
        if not self._budget.missing:
            return
        for connection in self._connections:
            if (arrival := connection.arrival) is not None:
                self._arriving[connection] = arrival
        for connection in slowest_first(before, self._arriving, LOOK_EVERY):
            if not self._budget.missing:
                break
            del self._arriving[connection]
            connection.refuse(
                ConnectionLost(
                    f"a body from {connection.remote.name} stood still while others had no room at "
                    f"{self._identity.name}"
                )
            )

    async def close(self, timeout: float) -> None:
        """Stop listening and close every connection, within ``timeout`` seconds."""
        if self._timer is not None:
            self._timer.cancel()
        for server in self._servers:
            server.close()
        if self._path is not None:
            self._path.unlink(missing_ok=True)
        connections = self.connections
        try:
            async with asyncio.timeout(timeout):
                await asyncio.gather(*(one.close() for one in connections))
        except TimeoutError:
            log.debug("%s did not close in %g s", self, timeout)
        finally:
            for connection in connections:
                connection.abort()
