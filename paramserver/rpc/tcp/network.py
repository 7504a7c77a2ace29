"""The `paramserver.rpc.network.Network` implementation over sockets."""

from __future__ import annotations

from paramserver.config import ClusterSecret, TlsConfig
from paramserver.rpc.network import Traffic
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Handler
from paramserver.rpc.tcp.connection import IDLE_TIMEOUT, Connection
from paramserver.rpc.tcp.dial import connect
from paramserver.rpc.tcp.gateway import Gateway, Routes
from paramserver.rpc.tcp.server import Server
from paramserver.rpc.tcp.tls.credentials import load_credentials
from paramserver.rpc.wire.handshake import Identity


class TcpNetwork:
    """A `paramserver.rpc.network.Network` over TCP and Unix sockets.

    Args:
        identity: This process's identity.
        secret: The cluster secret; may be empty.
        tls: The site's certificates; by default they are derived from ``secret``.
        idle_timeout: Seconds without data, while a reply is due, that close a connection.
        gateway: Forwards the connections that this process accepts for other peers.
        tunnel: The local end of a tunnel to a gateway, if that is the only way to the cluster.

    Raises:
        ConfigurationError: A file of ``tls`` is missing or invalid.
    """

    def __init__(
        self,
        identity: Identity,
        secret: ClusterSecret,
        tls: TlsConfig | None = None,
        *,
        idle_timeout: float = IDLE_TIMEOUT,
        gateway: Gateway | None = None,
        tunnel: str | None = None,
    ) -> None:
        load_credentials(secret, tls)  # fail early
        self._tls = tls
        self._identity = identity
        self._secret = secret
        self._patience = idle_timeout
        self._gateway = gateway
        self._routes = Routes(secret, tunnel)
        self.traffic = Traffic()

    async def connect(self, address: str, timeout: float) -> Connection:
        """Open an authenticated connection to the peer at ``address`` within ``timeout`` seconds."""
        return await connect(
            address,
            self._identity,
            self._secret,
            timeout=timeout,
            tls=self._tls,
            idle_timeout=self._patience,
            traffic=self.traffic,
            routes=self._routes,
        )

    async def listen(
        self, host: str, port: int, handler: Handler, budget: ReceiveBudget
    ) -> tuple[str, Server]:
        """Start a server that passes requests to ``handler``, and return its address and the server."""
        server = Server(
            self._identity,
            self._secret,
            handler,
            tls=self._tls,
            budget=budget,
            idle_timeout=self._patience,
            traffic=self.traffic,
            gateway=self._gateway,
        )
        return await server.listen(host, port), server
