"""The network port: what a cluster needs of whatever connects its peers.

`paramserver.transport.tcp.network` implements it with sockets, and `paramserver.transport.inprocess`
for a peer that asks itself. Simulations implement it with virtual time and faults.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from paramserver.transport.receive_budget import ReceiveBudget
from paramserver.transport.requests import Buffer, Handler
from paramserver.wire.handshake import Identity
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")


class Channel(Protocol):
    """A way to one other process, for requests."""

    @property
    def remote(self) -> Identity:
        """The other side, as it has proved to be."""

    @property
    def closed(self) -> bool:
        """True if no further request can be made."""

    async def request(
        self,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_interim: Callable[[object], None] | None = None,
        on_progress: Callable[[int], None] | None = None,
    ) -> A:
        """Send a request, and return its answer; wait for ``timeout`` seconds at most.

        The body must stay unchanged until the answer. If the reply has a body, it fills the views of
        ``into`` one after another, which hold just as many bytes. When this returns or raises, the
        memory of ``body`` and ``into`` is the caller's again.

        Raises:
            DeadlineExceeded: no answer in time; the text names the peer.
            ConnectionLost: the channel ended before the answer, or by an answer that is none.
            Unreachable: the other side ended the channel before it read the request.
            TooLarge: the request is beyond the limits; it was not sent.
            ParamserverError: the other side's answer.
        """

    def add_close_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the channel closes; at once if it has closed already."""

    async def close(self) -> None:
        """Close the channel; what waits for an answer fails."""


class Listener(Protocol):
    """An address at which requests are answered."""

    async def announce(self, address: str) -> None:
        """Answer processes of this machine on a shorter way if there is one.

        ``address`` is the one at which all processes know this listener.
        """

    async def close(self, timeout: float) -> None:
        """Stop listening, and close every channel, within ``timeout`` seconds."""


class Network(Protocol):
    """Connects one process with others."""

    async def connect(self, address: str, timeout: float) -> Channel:
        """Open a channel to ``address`` within ``timeout`` seconds.

        Raises:
            Unreachable: no process answers there in time, or one that does not speak this protocol.
            AuthenticationFailed: the other side has another secret or cluster.
            VersionMismatch: it speaks another version of the protocol.
        """

    async def listen(
        self, host: str, port: int, handler: Handler, budget: ReceiveBudget
    ) -> tuple[str, Listener]:
        """Answer requests at a port of ``host``, at any free one if ``port`` is 0; return the address.

        ``budget`` bounds the memory of their bodies.

        Raises:
            AddressInUse: another process has the port.
            NotReady: the address cannot be bound.
        """
