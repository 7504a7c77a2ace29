"""The connection interface that each store backend implements."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from paramserver.rpc.wire.registry import RequestMessage

A = TypeVar("A")


class StoreLink(Protocol):
    """One connection to the store's server."""

    async def request(self, message: RequestMessage[A], *, timeout: float) -> A:
        """Send a request, without retries, and return the reply within ``timeout`` seconds.

        Raises:
            Unreachable: The request was not sent.
            RequestFailed: The request may have been sent, but no reply arrived.
            ParamserverError: The server replied with an error.
        """

    async def close(self) -> None:
        """Close the connection but not the session."""


Dial = Callable[[float], Awaitable[StoreLink]]
"""Opens a link within the given number of seconds.

Raises:
    Unreachable: The server did not respond.
    NotReady: The server rejected the client: wrong secret, cluster or protocol version.
"""
