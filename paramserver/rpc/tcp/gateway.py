"""Reaches all peers of a run through a single port, that of its gateway.

A run's driver is the gateway to its shards, which listen on arbitrary ports. A firewall or an
SSH tunnel then has to pass only the driver's port. The exchange resembles HTTP's CONNECT:

    client                          gateway                      peer
    Forward(address, proof)    →
                                    connects                →
                               ←    one byte, or closes
    TLS, handshake and frames  ↔    copies the bytes        ↔

The client and the peer authenticate each other and encrypt their traffic as on a direct connection.
The proof only keeps strangers from using the gateway. An eavesdropper who replays it reaches the same
peer's handshake, and gets no further.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable

from paramserver.base import connect_to, in_background
from paramserver.config import ClusterSecret, accepted_secrets, is_tunneled, split_address
from paramserver.rpc.tcp.sockets import tune
from paramserver.rpc.wire.frames import compute_checksum, serialize
from paramserver.rpc.wire.messages import Forward
from paramserver.rpc.wire.registry import encode

log = logging.getLogger(__name__)

GATEWAY_KIND = "gateway"
"""The kind of process as which a gateway identifies itself in the handshake."""
HEAD_START = 0.25
"""Seconds for which a direct connection is tried alone, before the gateway is tried too."""
MAX_FORWARDED = 1024
"""Maximum number of connections that a gateway forwards at once."""
MAX_RELAYED = 256
"""Maximum number of connections that `relay_connections` passes on at once."""
CHUNK_SIZE = 256 << 10
"""The bytes that are copied at once. Each direction buffers at most four times as many."""
STALL_TIMEOUT = 600.0
"""Seconds in which an end must accept a chunk. The ends' own liveness checks normally act first."""

_CONNECTED = b"\x01"


def _proof(secret: bytes, address: str) -> bytes:
    return hmac.digest(secret, f"paramserver gateway to {address}".encode(), "sha256")


class Gateway:
    """Forwards connections to the other peers of its cluster.

    Args:
        secret: The cluster secret; may be empty.
        locate: Takes the address that a peer advertises, and returns the one at which this process
            reaches it, or None if connections to that address must not be forwarded.
        timeout: Seconds allowed for connecting to a peer.
    """

    def __init__(
        self, secret: ClusterSecret, locate: Callable[[str], Awaitable[str | None]], timeout: float
    ) -> None:
        self._secret = secret
        self._locate = locate
        self._timeout = timeout
        self._clients: dict[asyncio.Task[None], socket.socket] = {}

    def accept(self, request: Forward, client: socket.socket) -> None:
        """Take over the socket on which ``request`` has arrived, and forward it or close it."""
        proofs = [_proof(secret, request.address) for secret in accepted_secrets(self._secret)]
        if not any(hmac.compare_digest(proof, request.proof) for proof in proofs):
            client.close()
        elif len(self._clients) >= MAX_FORWARDED:
            log.warning("not forwarding a connection: the limit of %d is reached", MAX_FORWARDED)
            client.close()
        else:
            task = asyncio.create_task(self._forward(request.address, client))
            self._clients[task] = client
            task.add_done_callback(lambda _: self._clients.pop(task).close())

    async def close(self) -> None:
        """Close all forwarded connections."""
        for task in self._clients:
            task.cancel()
        await asyncio.gather(*self._clients, return_exceptions=True)

    async def _forward(self, address: str, client: socket.socket) -> None:
        if (target := await self._locate(address)) is None:
            return
        try:
            peer = await connect_to(*split_address(target), timeout=self._timeout)
            await _splice(client, peer, _CONNECTED)
        except* (OSError, EOFError) as errors:
            log.debug("stopped forwarding to %s: %r", address, errors.exceptions[0])


@contextlib.asynccontextmanager
async def relay_connections(
    listener: socket.socket, connect: Callable[[], Awaitable[socket.socket]]
) -> AsyncIterator[None]:
    """Pass each connection of a non-blocking ``listener`` on to a socket that ``connect`` returns.

    This gives a browser, which cannot use a gateway, a fixed address for a server behind one. A
    connection is closed if ``connect`` raises `OSError`.
    """
    slots = asyncio.Semaphore(MAX_RELAYED)

    async def relay(client: socket.socket) -> None:
        try:
            with client:
                await _splice(client, await connect(), b"")
        except* (OSError, EOFError) as errors:
            log.debug("stopped relaying: %r", errors.exceptions[0])
        slots.release()

    async def accept() -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                with contextlib.suppress(ConnectionError):
                    client, _ = await asyncio.get_running_loop().sock_accept(listener)
                    await slots.acquire()
                    group.create_task(relay(client))

    async with in_background(accept()):
        yield


async def _splice(client: socket.socket, peer: socket.socket, greeting: bytes) -> None:
    """Send ``greeting`` to the client, and copy bytes both ways until either end closes."""
    with contextlib.ExitStack() as stack:
        from_peer, to_peer = await _open_streams(peer, stack)
        from_client, to_client = await _open_streams(client, stack)
        to_client.write(greeting)
        async with asyncio.TaskGroup() as group:
            group.create_task(_copy(from_client, to_peer))
            group.create_task(_copy(from_peer, to_client))


async def _open_streams(
    sock: socket.socket, stack: contextlib.ExitStack
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Move a connected socket into a pair of streams, which ``stack`` closes."""
    sock = socket.socket(fileno=sock.detach())
    reader, writer = await asyncio.open_connection(sock=sock, limit=CHUNK_SIZE)
    stack.callback(writer.transport.abort)
    tune(writer.transport)
    # `drain` then waits for every byte, so that the abort at the end of the stream loses none.
    writer.transport.set_write_buffer_limits(high=0)
    return reader, writer


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy bytes until either end closes, and then raise `EOFError` or `OSError`."""
    while chunk := await reader.read(CHUNK_SIZE):
        if writer.is_closing():
            break
        writer.write(chunk)
        if writer.transport.get_write_buffer_size():
            async with asyncio.timeout(STALL_TIMEOUT):
                await writer.drain()
    raise EOFError


class Routes:
    """Opens a process's TCP connections: directly if possible, and otherwise through its gateway.

    Args:
        secret: The cluster secret; may be empty.
        tunnel: The local end of a tunnel to the gateway, if that is the only way to the cluster.

    Attributes:
        gateway: The address at which this process has reached a gateway, if any.
    """

    def __init__(self, secret: ClusterSecret, tunnel: str | None = None) -> None:
        self._secret = secret
        self._tunnel = tunnel
        self._was_direct: dict[str, bool] = {}
        self.gateway = tunnel

    def needs_tunnel(self, address: str) -> bool:
        """Return True if a connection to ``address`` must go through this process's tunnel.

        With a tunnel, that holds for every address but the tunnel's own, even for loopback addresses.
        """
        return self._tunnel not in (None, address)

    async def connect(self, address: str, timeout: float) -> socket.socket:
        """Return a socket that leads to ``address``, within ``timeout`` seconds.

        Raises:
            OSError: No route leads there. If a direct connection was tried, this is its error.
        """
        if is_tunneled(address.rpartition(":")[0]):
            raise OSError("it is behind a tunnel, and accepts no connections")
        # If an address has worked before, its refusal means that the peer has died, which the failure
        # detector must learn without a delay.
        if self.gateway in (None, address) or self._was_direct.get(address):
            return await _connect_directly(address, timeout)
        if self.needs_tunnel(address):
            return await self._connect_through_gateway(address, timeout)
        return await self._race(address, timeout)

    async def _race(self, address: str, timeout: float) -> socket.socket:
        """Try both routes, as a firewall may drop packets silently, and take the first that works."""
        direct = asyncio.create_task(_connect_directly(address, timeout))
        attempts = [direct]
        winner = None
        try:
            if address not in self._was_direct:
                await asyncio.wait(attempts, timeout=min(HEAD_START, timeout / 2))
            if not _succeeded(direct):
                attempts.append(
                    asyncio.create_task(self._connect_through_gateway(address, timeout))
                )
            while (winner := next(filter(_succeeded, attempts), None)) is None:
                if not (pending := [one for one in attempts if not one.done()]):
                    return direct.result()  # raises its error
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if winner is not direct and address not in self._was_direct:
                log.info("no direct connection to %s: using the gateway %s", address, self.gateway)
            self._was_direct[address] = winner is direct
            return winner.result()
        finally:
            for attempt in attempts:
                if attempt is not winner:
                    attempt.add_done_callback(_discard)
                    attempt.cancel()

    async def _connect_through_gateway(self, address: str, timeout: float) -> socket.socket:
        assert self.gateway is not None
        loop = asyncio.get_running_loop()
        kind, meta = encode(Forward(address, _proof(accepted_secrets(self._secret)[0], address)))
        frame = serialize(kind, 0, 0, 0, len(meta), 0, compute_checksum(meta)) + meta
        with contextlib.ExitStack() as on_failure:
            async with asyncio.timeout(timeout):
                try:
                    sock = on_failure.enter_context(await _connect_directly(self.gateway, timeout))
                except ConnectionRefusedError as error:  # which would pass for the peer's death
                    raise OSError(f"the gateway {self.gateway} refuses connections") from error
                await loop.sock_sendall(sock, frame)
                if await loop.sock_recv(sock, 1) != _CONNECTED:
                    raise OSError(f"the gateway {self.gateway} does not reach such a peer")
            on_failure.pop_all()
        return sock


async def _connect_directly(address: str, timeout: float) -> socket.socket:
    host, _, port = address.rpartition(":")
    return await connect_to(host.strip("[]"), int(port), timeout=timeout)


def _succeeded(attempt: asyncio.Task[socket.socket]) -> bool:
    return attempt.done() and not attempt.cancelled() and attempt.exception() is None


def _discard(attempt: asyncio.Task[socket.socket]) -> None:
    if _succeeded(attempt):
        attempt.result().close()
