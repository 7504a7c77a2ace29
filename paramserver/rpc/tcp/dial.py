"""Opens a client connection, and translates failures into one descriptive error."""

from __future__ import annotations

import asyncio
from functools import partial

from paramserver.base import call_in_thread
from paramserver.config import ClientCredential, ClusterSecret, Keyring, TlsConfig, accepted_secrets
from paramserver.errors import (
    AuthenticationFailed,
    ConfigurationError,
    ConnectionLost,
    ProtocolError,
    Unreachable,
    VersionMismatch,
)
from paramserver.rpc.network import Traffic
from paramserver.rpc.tcp import same_host
from paramserver.rpc.tcp.connection import HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, Connection
from paramserver.rpc.tcp.gateway import GATEWAY_KIND, Routes
from paramserver.rpc.tcp.tls.credentials import load_credentials
from paramserver.rpc.wire.frames import Limits
from paramserver.rpc.wire.handshake import ClientHandshake, Identity


async def connect(
    address: str,
    identity: Identity,
    secret: ClusterSecret,
    *,
    timeout: float,
    tls: TlsConfig | None = None,
    idle_timeout: float = IDLE_TIMEOUT,
    limits: Limits | None = None,
    checksum: bool | None = None,
    traffic: Traffic | None = None,
    routes: Routes | None = None,
) -> Connection:
    """Connect to a server and complete the handshake.

    If the server rejects this process's secrets but accepts those that are now in its secret file, the
    keyring switches to the latter. That lets a process recover after it has missed a phase of a secret
    rotation, in which case `Keyring.reload` ignores the file.

    Args:
        address: ``host:port`` or ``unix:/path``.
        identity: This process's identity.
        secret: The cluster secret; may be empty.
        timeout: Seconds allowed for connecting and the handshake together.
        tls: The site's certificates; by default they are derived from ``secret``.
        idle_timeout: Seconds without data, while a reply is due, that close the connection.
        limits: Maximum frame sizes.
        checksum: Whether to checksum bodies; by default only between different hosts, without TLS.
        traffic: Counts the frames that are sent.
        routes: Opens the TCP socket, and is told if the server is a gateway.

    Raises:
        Unreachable: Nothing responded in time, or the server does not speak this protocol.
        AuthenticationFailed: The server has other credentials or belongs to another cluster.
        VersionMismatch: The server uses another protocol version.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    tried = accepted_secrets(secret)
    routes = routes or Routes(secret)
    attempt = partial(
        _connect, address, identity, tls, idle_timeout, limits, checksum, traffic, routes
    )
    try:
        return await attempt(secret, timeout)
    except AuthenticationFailed as refusal:
        if not isinstance(secret, Keyring):
            raise
        try:
            async with asyncio.timeout_at(deadline):
                stored = await call_in_thread(Keyring, secret.path)
        except ConfigurationError, TimeoutError:
            raise refusal from None
        if stored.secrets == tried:
            raise
    (await attempt(stored, max(deadline - loop.time(), 0.001))).abort()
    secret.replace(stored.secrets)
    return await attempt(secret, max(deadline - loop.time(), 0.001))


async def _connect(
    address: str,
    identity: Identity,
    tls: TlsConfig | None,
    idle_timeout: float,
    limits: Limits | None,
    checksum: bool | None,
    traffic: Traffic | None,
    routes: Routes,
    secret: ClusterSecret,
    timeout: float,
) -> Connection:
    loop = asyncio.get_running_loop()
    credentials = load_credentials(secret, tls)

    connection: Connection | None = None

    def create_protocol() -> Connection:
        # If connecting is cancelled, uvloop closes the transport without telling the protocol, whose
        # handshake timer would later write to it. So the handlers below must be able to abort it.
        nonlocal connection
        connection = Connection(
            ClientHandshake(identity, secret, idle_timeout),
            credentials,
            limits if limits is not None else Limits(),
            checksum,
            handshake_timeout=min(idle_timeout, HANDSHAKE_TIMEOUT),
            traffic=traffic,
        )
        return connection

    tcp_sock = None
    needs_tcp = routes.needs_tunnel(address) or isinstance(secret, ClientCredential)
    try:
        async with asyncio.timeout(timeout) as deadline:
            unix_sock = None
            if not address.startswith("unix:") and not needs_tcp:
                unix_sock = same_host.connect(address)
            if address.startswith("unix:"):
                _, connection = await loop.create_unix_connection(create_protocol, address[5:])
            elif unix_sock:
                _, connection = await loop.create_unix_connection(create_protocol, sock=unix_sock)
            else:
                if credentials.requires_tls(unix=False):
                    # The first call imports a library, which is not the server's delay.
                    deadline.reschedule(None)
                    credentials.contexts()
                    deadline.reschedule(loop.time() + timeout)
                tcp_sock = await routes.connect(address, timeout)
                _, connection = await loop.create_connection(create_protocol, sock=tcp_sock)
            connection.address = address
            # asyncio.shield would log the error of an abandoned handshake.
            await asyncio.wait([connection.opened])
            connection.opened.result()
    except TimeoutError:
        check = "that the peer is running and that no firewall blocks it"
        if connection is not None:  # the small packets that open a connection have arrived
            connection.abort()
            check = "that the peer is not frozen, and that the MTU is not too large for the network"
        raise Unreachable(
            f"cannot reach {address}: no response within {timeout:.1f} s; check {check}"
        ) from None
    except OSError as error:
        raise Unreachable(
            f"cannot reach {address}: {error.strerror or error}; check the address and that the "
            "peer is running"
        ) from error
    except (ValueError, OverflowError) as error:
        raise Unreachable(
            f"invalid address {address!r}: expected host:port or unix:/path"
        ) from error
    except ProtocolError as error:
        raise Unreachable(
            f"the server at {address} does not speak this protocol: {error}; check the address"
        ) from error
    except VersionMismatch as error:
        raise VersionMismatch(f"incompatible peer at {address}: {error}") from error
    except ConnectionLost as error:
        # ZooKeeper hangs up on a foreign handshake without a word, just like a peer that dies.
        raise Unreachable(
            f"cannot reach {address}: {error}; if that is ZooKeeper's address, pass it as "
            "--zookeeper or zookeeper="
        ) from error
    except asyncio.CancelledError:
        if connection is not None:
            connection.abort()
        raise
    if tcp_sock is not None and connection.remote.kind == GATEWAY_KIND:
        routes.gateway = routes.gateway or address
    return connection
