"""The remote backend: a client of the embedded store that another peer hosts."""

from __future__ import annotations

import time

from paramserver.base import Clock
from paramserver.coordination.store.interface import Dial, StoreLink
from paramserver.coordination.store.session import CoordinationStore
from paramserver.errors import Unreachable
from paramserver.rpc import Channel, Network, RequestMessage


class RemoteLink:
    """A connection over the network to the coordination store that another peer hosts."""

    def __init__(self, channel: Channel, address: str) -> None:
        self._channel = channel
        self._address = address

    async def request[A](self, message: RequestMessage[A], *, timeout: float) -> A:
        """Send a request, without retries, and return the reply within ``timeout`` seconds."""
        if self._channel.closed:
            raise Unreachable(f"the connection to {self._address} is closed")
        return await self._channel.request(message, timeout=timeout)

    async def close(self) -> None:
        """Close the connection."""
        await self._channel.close()


def dial(address: str, network: Network) -> Dial:
    """Return a `Dial` function for the peer that hosts the store at ``address``."""

    async def connect_once(seconds: float) -> StoreLink:
        return RemoteLink(await network.connect(address, seconds), address)

    return connect_once


async def open_remote(
    address: str,
    network: Network,
    *,
    session_timeout: float,
    timeout: float,
    clock: Clock = time.monotonic,
) -> CoordinationStore:
    """Open a session with the store at ``address`` (host:port) within ``timeout`` seconds.

    Raises:
        Unavailable: The host was unreachable.
        NotReady: The host has a different secret, cluster name or protocol version.
    """
    store = CoordinationStore(
        dial(address, network), address, session_timeout=session_timeout, clock=clock
    )
    await store.open(timeout)
    return store
