"""What a session needs of a back end: a link to the host, and a function that makes one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

from paramserver.wire.registry import RequestMessage

A = TypeVar("A")


class Link(Protocol):
    """A way to the host, until it breaks."""

    async def request(self, message: RequestMessage[A], *, timeout: float) -> A:
        """Send a message once and return the answer, within ``timeout`` seconds.

        Raises:
            Unreachable: it was not sent.
            RequestFailed: it was sent, or may have been, and there is no answer.
            ParamserverError: the host's answer.
        """

    async def close(self) -> None:
        """End the link; the session outlives it."""


Dial = Callable[[float], Awaitable[Link]]
"""Makes a link within the seconds given.

Raises:
    Unreachable: the host does not answer.
    NotReady: it refuses us for good: another secret, cluster or version of the protocol.
"""
