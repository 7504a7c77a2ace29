"""The server: accepts connections and passes their requests to one handler."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Callable
from pathlib import Path

from paramserver.config import (
    AccessRole,
    ClusterSecret,
    Grant,
    TlsConfig,
    is_loopback,
    join_address,
)
from paramserver.errors import AddressInUse, ConnectionLost, NotReady
from paramserver.rpc.network import Traffic
from paramserver.rpc.receive_budget import BodyProgress, ReceiveBudget, find_stalled
from paramserver.rpc.requests import Handler
from paramserver.rpc.send_budget import READ_CHECK_INTERVAL, SendBudget
from paramserver.rpc.tcp import same_host
from paramserver.rpc.tcp.connection import HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, ClientLimits, Connection
from paramserver.rpc.tcp.gateway import Gateway
from paramserver.rpc.tcp.tls.credentials import load_credentials
from paramserver.rpc.wire.frames import Limits
from paramserver.rpc.wire.handshake import Identity, ServerHandshake

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 2048
"""Maximum number of open connections, including those still in the handshake. A client opens two."""
CONNECTION_SHARES: dict[AccessRole, float] = {"reader": 0.5, "writer": 0.25}
"""The fraction of the connections that each access role may take, so that peers can always connect."""
READERS_BUDGET = 128 << 20
"""The bytes for readers' request bodies, and as many for their unread replies.

They are set apart, so that no writer waits for a reader.
"""
READER_ALLOWANCE = 128 << 10
"""The bytes of keys that a reader can always send, even if others have stalled in their uploads."""
READER_FRAMES = Limits(meta=63 << 10, body=8 << 20)
"""The largest request of a reader. It has room for all slices of a table, and for a pull's keys."""
READER_IN_FLIGHT = 64
"""The number of a reader's requests that are served concurrently."""
CLIENTS_SEND_BUDGET = 256 << 20
"""The bytes for the unread replies of the clients that are not readers."""
MAX_LARGE_BUFFERS = 64
"""The number of open connections above which a new client gets small TLS buffers."""
STALL_CHECK_INTERVAL = 0.5
"""Seconds between checks for stalled uploads that hold memory which other connections need."""


class Server:
    """A `paramserver.rpc.network.Listener` over TCP and Unix sockets.

    On loopback and without a secret or certificates, it serves only the user who runs it. A tunnel
    counts as the user whose process makes the last connection, which for ``ssh -L`` is the one who has
    logged in.

    Args:
        identity: This process's identity.
        secret: The cluster secret; may be empty.
        handler: Produces the response to each request.
        tls: The site's certificates; by default they are derived from ``secret``.
        limits: Maximum frame sizes.
        budget: Bounds the memory of request bodies.
        max_connections: Maximum number of open connections.
        handshake_timeout: Seconds that a client has to authenticate.
        idle_timeout: Seconds without expected data that close a connection.
        traffic: Counts the frames that are sent.
        gateway: Forwards connections to other peers; it is closed with the server.
    """

    def __init__(
        self,
        identity: Identity,
        secret: ClusterSecret,
        handler: Handler,
        *,
        tls: TlsConfig | None = None,
        limits: Limits | None = None,
        budget: ReceiveBudget | None = None,
        max_connections: int = MAX_CONNECTIONS,
        handshake_timeout: float = HANDSHAKE_TIMEOUT,
        idle_timeout: float = IDLE_TIMEOUT,
        traffic: Traffic | None = None,
        gateway: Gateway | None = None,
    ) -> None:
        self._gateway = gateway
        self._traffic = traffic
        self._identity = identity
        self._secret = secret
        self._credentials = load_credentials(secret, tls)
        self._handler = handler
        self._limits = limits if limits is not None else Limits()
        self._budget = budget if budget is not None else ReceiveBudget()
        self._clients = ClientLimits(self._budget, SendBudget(CLIENTS_SEND_BUDGET), self._limits)
        self._readers = ClientLimits(
            ReceiveBudget(READERS_BUDGET, READER_ALLOWANCE),
            SendBudget(READERS_BUDGET),
            READER_FRAMES,
            READER_IN_FLIGHT,
        )
        self._max_connections = max_connections
        self._handshake_timeout = handshake_timeout
        self._patience = idle_timeout
        self._servers: list[asyncio.Server] = []
        self._timer: asyncio.TimerHandle | None = None
        self._read_timer: asyncio.TimerHandle | None = None
        self._arriving: dict[Connection, BodyProgress] = {}
        self._path: Path | None = None
        self._owner_only = False
        self._stop_watching: Callable[[], None] | None = None
        self._connections: dict[Connection, None] = {}
        self.address = ""

    def __repr__(self) -> str:
        return f"<Server at {self.address or 'no address'}, {len(self._connections)} connections>"

    @property
    def connections(self) -> list[Connection]:
        """The open connections, oldest first."""
        return list(self._connections)

    def client_fingerprints(self) -> list[tuple[str, list[str]]]:
        """Return the name of each connected process, and the fingerprints of its secrets.

        A client's name is random, so its credential is named too: that is what an operator renews.
        """
        found = set()
        for connection in self._connections:
            name = connection.remote.name
            grant = connection.remote.grant
            if name and connection.remote_fingerprints:
                label = name if grant is None else f"{name} ({grant})"
                found.add((label, *connection.remote_fingerprints))
        return [(name, fingerprints) for name, *fingerprints in sorted(found)]

    async def listen(self, host: str, port: int) -> str:
        """Listen on ``host`` and ``port`` (0 picks a free one); return the bound address.

        Raises:
            AddressInUse: Another process is using the port.
            NotReady: The address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        try:
            if host.startswith("unix:"):
                self._path = Path(host[5:])
                self._servers.append(await loop.create_unix_server(self._accept, self._path))
                self._path.chmod(0o600)
                self.address = host
            else:
                authenticates = self._credentials.requires_tls(unix=False)
                self._owner_only = is_loopback(host) and not authenticates
                if authenticates and not is_loopback(host):
                    self._credentials.contexts()  # now, rather than while a client waits
                server = await loop.create_server(self._accept, host, port)
                self._servers.append(server)
                bound = server.sockets[0].getsockname()[1]
                self.address = join_address(host, bound)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise AddressInUse(
                    f"port {port} of {host} is in use by another process: choose another "
                    "cluster.port (0 picks a free one), or stop that process"
                ) from error
            raise NotReady(
                f"cannot listen at {join_address(host, port)}: {error.strerror or error}: set "
                "cluster.host to an address of this machine"
            ) from error
        self._timer = loop.call_later(STALL_CHECK_INTERVAL, self._close_stalled)
        self._read_timer = loop.call_later(READ_CHECK_INTERVAL, self._close_slow_readers)
        # The secrets must be current for the next client, even if no connection is open.
        self._stop_watching = self._credentials.watch(lambda: None)
        return self.address

    async def announce(self, address: str) -> None:
        """Also serve local processes of the same user over a Unix socket.

        They find the socket by this server's advertised ``address``.
        """
        bound = same_host.bind(address)
        if bound is not None:
            loop = asyncio.get_running_loop()
            self._servers.append(await loop.create_unix_server(self._accept, sock=bound))

    def _accept(self) -> Connection:
        connection = Connection(
            ServerHandshake(self._identity, self._secret, self._patience),
            self._credentials,
            self._limits,
            handler=self._handler,
            budget=self._budget,
            handshake_timeout=self._handshake_timeout,
            traffic=self._traffic,
            gateway=self._gateway,
            admit=self._admit,
            owner_only=self._owner_only,
        )
        if len(self._connections) >= self._max_connections:
            self._shed_connection(connection)
        self._connections[connection] = None
        connection.add_close_callback(lambda: self._connections.pop(connection, None))
        return connection

    def _admit(self, grant: Grant | None) -> ClientLimits:
        """Return the limits of a client that has proved ``grant``, or else the secret."""
        limits = self._clients
        if grant is not None:
            self._require_connection(grant)
            if grant.access_role == "reader":
                limits = self._readers
        return limits._replace(small_buffers=len(self._connections) > MAX_LARGE_BUFFERS)

    def _require_connection(self, grant: Grant) -> None:
        """Raise `NotReady` if the access role of ``grant`` has used up its share of the connections."""
        grants = filter(None, (connection.remote.grant for connection in self._connections))
        taken = sum(other.access_role == grant.access_role for other in grants)
        if taken >= CONNECTION_SHARES[grant.access_role] * self._max_connections:
            raise NotReady(
                f"{self._identity.name} has {taken} connections of {grant.access_role}s already: "
                "try again later"
            )

    def _shed_connection(self, new_connection: Connection) -> None:
        """Reject one connection, because the server has reached its connection limit.

        The oldest connection that has not completed its handshake is rejected. If there is none,
        ``new_connection`` is rejected.
        """
        unauthenticated = (
            connection for connection in self._connections if not connection.opened.done()
        )
        log.warning("rejecting a connection: the limit of %d is reached", self._max_connections)
        text = f"{self._identity.name} has {self._max_connections} connections already"
        next(unauthenticated, new_connection).reject(NotReady(f"{text}: try again later"))

    def _close_stalled(self) -> None:
        """Close connections with stalled uploads, slowest first, while others wait for memory."""
        self._timer = asyncio.get_running_loop().call_later(
            STALL_CHECK_INTERVAL, self._close_stalled
        )
        before = self._arriving
        self._arriving = {}
        if not self._budget.shortfall and not self._readers.receive_budget.shortfall:
            return
        for connection in self._connections:
            if (body_progress := connection.body_progress) is not None:
                self._arriving[connection] = body_progress
        for connection in find_stalled(before, self._arriving, STALL_CHECK_INTERVAL):
            if not connection.blocks_uploads:
                continue
            del self._arriving[connection]
            connection.reject(
                ConnectionLost(
                    f"an upload from {connection.remote.name} stalled while {self._identity.name} "
                    "was out of receive buffers"
                )
            )

    def _close_slow_readers(self) -> None:
        """Close the connections of clients that leave their replies unread while others are refused."""
        self._read_timer = asyncio.get_running_loop().call_later(
            READ_CHECK_INTERVAL, self._close_slow_readers
        )
        quotas = {one.send_quota: one for one in self._connections if one.send_quota is not None}
        for budget in (self._clients.send_budget, self._readers.send_budget):
            behind = [quota for quota in quotas if quota.frames and quota.budget is budget]
            for quota in budget.check({quota: quotas[quota].count_delivered() for quota in behind}):
                text = f"{quota.client} reads its replies too slowly while others wait for memory"
                log.warning("closing the connection to %s: %s", quotas[quota].address, text)
                quotas[quota].abort(ConnectionLost(text))

    async def close(self, timeout: float) -> None:
        """Stop listening and close every connection, within ``timeout`` seconds."""
        for timer in filter(None, (self._timer, self._read_timer)):
            timer.cancel()
        if self._stop_watching is not None:
            self._stop_watching()
        if self._path is not None:
            self._path.unlink(missing_ok=True)
        connections = self.connections
        try:
            await self._stop_listening()
            connections = self.connections
            async with asyncio.timeout(timeout):
                await asyncio.gather(*(connection.close() for connection in connections))
        except TimeoutError:
            log.debug("%s did not close in %g s", self, timeout)
        finally:
            for connection in connections:
                connection.abort()
            if self._gateway is not None:
                await self._gateway.close()

    async def _stop_listening(self) -> None:
        """Close the listening sockets, once every accepted socket has its `Connection`.

        asyncio creates a transport one iteration after it has accepted the socket. If the server closes
        in between, that fails and the socket leaks (CPython issue 109564).
        """
        loop = asyncio.get_running_loop()
        try:
            for server in self._servers:
                for listener in server.sockets or ():
                    loop.remove_reader(listener.fileno())
            await asyncio.sleep(0)
        finally:
            for server in self._servers:
                server.close()
