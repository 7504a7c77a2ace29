"""The interfaces between a peer and its network.

`paramserver.rpc.tcp.network` implements them with sockets, and the simulator with virtual
time and fault injection. `paramserver.rpc.inprocess` implements a loopback `Channel`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Buffer, Handler
from paramserver.rpc.wire.frames import HEADER_SIZE
from paramserver.rpc.wire.handshake import Identity
from paramserver.rpc.wire.registry import RequestMessage


@dataclass(slots=True)
class Traffic:
    """Counts the frames sent to other processes, and their bytes, including any in shared memory.

    ``received`` counts the bytes of the frames from other processes.
    """

    frames: int = 0
    bytes: int = 0
    received: int = 0

    def add(self, payload: int) -> None:
        """Count one frame with ``payload`` bytes of metadata and body."""
        self.frames += 1
        self.bytes += HEADER_SIZE + payload


class Channel(Protocol):
    """A connection to another process, for sending requests."""

    @property
    def remote(self) -> Identity:
        """The authenticated identity of the remote process."""

    @property
    def closed(self) -> bool:
        """True if the channel accepts no further requests."""

    async def request[A](
        self,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_progress: Callable[[int], None] | None = None,
    ) -> A:
        """Send a request and wait for its reply.

        Once this returns or raises, ``body`` and ``into`` are no longer accessed.

        Args:
            message: The request.
            body: Buffers to send after the message; they must not change during the call.
            timeout: Seconds that the request may go without progress. The request makes progress while
                relevant data is transferred at `paramserver.base.timing.MIN_TRANSFER_RATE` or faster.
                That data is its body or reply, data queued ahead of them, or data that the handler is
                replicating.
            into: Buffers that receive the reply's body, if it has one. Their total size must match.
            attempt: The attempt of the run or table that the request belongs to.
            on_progress: Called with a byte count about every tenth of `cluster.timeout` while a
                slow transfer makes progress. Fast requests rarely trigger it.

        Returns:
            The reply message.

        Raises:
            DeadlineExceeded: No reply and no progress for ``timeout`` seconds.
            ConnectionLost: The channel closed before the reply, or the reply was invalid.
            Unreachable: The remote end closed the channel before it read the request.
            TooLarge: The request exceeds the size limits; it was not sent.
            ParamserverError: The handler raised this error.
        """

    def add_close_callback(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call ``callback`` when the channel closes; at once if it has closed already.

        Returns:
            A function that removes the callback.
        """

    async def close(self) -> None:
        """Close the channel and fail all pending requests."""


class Listener(Protocol):
    """A server that is listening for requests."""

    async def announce(self, address: str) -> None:
        """Start accepting processes on this machine over a faster transport, if there is one.

        These processes find the listener by ``address``, the address that it advertises to the
        cluster.
        """

    def client_fingerprints(self) -> list[tuple[str, list[str]]]:
        """Return the name of each connected process, and the fingerprints of its secrets."""

    async def close(self, timeout: float) -> None:
        """Stop listening, and close every channel, within ``timeout`` seconds."""


class Dialer(Protocol):
    """Opens channels to other processes."""

    async def connect(self, address: str, timeout: float) -> Channel:
        """Open a channel to ``address`` within ``timeout`` seconds.

        Raises:
            Unreachable: Nothing responded in time, or the server does not speak this protocol.
            AuthenticationFailed: The server has another secret or belongs to another cluster.
            VersionMismatch: The server uses another protocol version.
        """


class Network(Dialer, Protocol):
    """Opens channels to other processes, and accepts channels from them."""

    @property
    def traffic(self) -> Traffic:
        """The number of frames and bytes that this process has sent on all of its channels."""

    async def listen(
        self, host: str, port: int, handler: Handler, budget: ReceiveBudget
    ) -> tuple[str, Listener]:
        """Start serving requests.

        Args:
            host: The interface to bind.
            port: The port to bind; 0 picks a free one.
            handler: Produces the response to each request.
            budget: Bounds the memory of request bodies.

        Returns:
            The bound address as host:port, and the listener.

        Raises:
            AddressInUse: Another process is using the port.
            NotReady: The address cannot be bound.
        """
