"""Opens a connection to an address, and says in one error why that failed."""

from __future__ import annotations

import asyncio

from paramserver.base.hosts import connect_to
from paramserver.errors import ConnectionLost, ProtocolError, Unreachable, VersionMismatch
from paramserver.transport.tcp import same_host
from paramserver.transport.tcp.connection import HANDSHAKE_TIMEOUT, IDLE_TIMEOUT, Connection
from paramserver.wire.frames import Limits
from paramserver.wire.handshake import ClientHandshake, Identity


async def connect(
    address: str,
    identity: Identity,
    secret: bytes,
    *,
    timeout: float,
    idle_timeout: float = IDLE_TIMEOUT,
    limits: Limits | None = None,
    checksum: bool | None = None,
) -> Connection:
    """Connect to ``address`` (host:port, or unix:/path) and shake hands within ``timeout`` seconds.

    ``idle_timeout`` is the seconds of silence after which the connection is given up. ``checksum`` says if
    bodies carry a checksum: by default between hosts only.

    Raises:
        Unreachable: no process answers there in time, or one that does not speak this protocol.
        AuthenticationFailed: the other side has another secret or cluster.
        VersionMismatch: it speaks another version of the protocol.
    """
    loop = asyncio.get_running_loop()

    def make() -> Connection:
        return Connection(
            ClientHandshake(identity, secret, idle_timeout),
            limits if limits is not None else Limits(),
            checksum,
            handshake_timeout=min(idle_timeout, HANDSHAKE_TIMEOUT),
        )

    connection: Connection | None = None
    try:
        async with asyncio.timeout(timeout):
            if address.startswith("unix:"):
                _, connection = await loop.create_unix_connection(make, address[5:])
            elif (near := same_host.connect(address)) is not None:
                _, connection = await loop.create_unix_connection(make, sock=near)
            else:
                host, _, port = address.rpartition(":")
                far = await connect_to(host.strip("[]"), int(port), timeout=timeout)
                _, connection = await loop.create_connection(make, sock=far)
            connection.address = address
            await asyncio.shield(connection.opened)
    except TimeoutError:
        if connection is not None:
            connection.abort()
        raise Unreachable(
            f"cannot reach {address}: no answer within {timeout:.1f} s; check that the peer runs "
            "there and that no firewall is between"
        ) from None
    except OSError as error:
        raise Unreachable(
            f"cannot reach {address}: {error.strerror or error}; check the address and that the "
            "peer runs"
        ) from error
    except (ValueError, OverflowError) as error:
        raise Unreachable(f"{address!r} is no address: give host:port or unix:/path") from error
    except ProtocolError as error:
        raise Unreachable(
            f"what answers at {address} does not speak this protocol: {error}; check the address"
        ) from error
    except VersionMismatch as error:
        raise VersionMismatch(f"cannot work with {address}: {error}") from error
    except ConnectionLost as error:
        raise Unreachable(f"cannot reach {address}: {error}") from error
    except asyncio.CancelledError:
        if connection is not None:
            connection.abort()
        raise
    return connection
