"""The `paramserver.rpc.network.Network` implementation over sockets."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from paramserver.base import call_in_thread
from paramserver.config import ClusterSecret, TlsConfig, read_credential
from paramserver.errors import AuthenticationFailed, ConfigurationError, PermissionDenied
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
        return await self._connect_with(self._secret, address, timeout)

    async def _connect_with(
        self, secret: ClusterSecret, address: str, timeout: float
    ) -> Connection:
        return await connect(
            address,
            self._identity,
            secret,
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


class CredentialNetwork(TcpNetwork):
    """The network of a client that holds the credential in the file ``path``, and not the secret.

    Raises:
        ConfigurationError: The file is missing or invalid, or is meant for another cluster.
    """

    def __init__(
        self, identity: Identity, path: Path, tls: TlsConfig | None, *, idle_timeout: float
    ) -> None:
        credential = read_credential(path)
        if credential.cluster != identity.cluster:
            raise ConfigurationError(
                f"credential_file: {path}: issued for cluster {credential.cluster!r:.80}, not "
                f"{identity.cluster!r}: pass that name as cluster"
            )
        super().__init__(identity, credential, tls, idle_timeout=idle_timeout)
        self._path = path.absolute()

    async def connect(self, address: str, timeout: float) -> Connection:
        """Open a connection, and read the file again if the peer refuses the credential.

        The file may hold a renewed credential by now. If it was issued during a rotation, it also has
        an endorsement by each secret, and the peer may accept only one of them.

        Raises:
            PermissionDenied: The peer accepts nothing in the file. No caller retries this error.
        """
        tried = self._secret
        try:
            return await self._connect_with(tried, address, timeout)
        except AuthenticationFailed as error:
            refusal = str(error)
        try:
            stored = await asyncio.wait_for(call_in_thread(read_credential, self._path), timeout)
        except ConfigurationError, TimeoutError:
            raise PermissionDenied(refusal) from None
        for credential in stored.alternatives():
            if credential != tried:
                with contextlib.suppress(AuthenticationFailed):
                    connection = await self._connect_with(credential, address, timeout)
                    self._secret = credential
                    return connection
        raise PermissionDenied(refusal)
