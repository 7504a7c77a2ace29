"""The connection pool of a process: separate connections for control, bulk data and replication."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, MutableMapping, Sequence
from weakref import WeakValueDictionary

from paramserver.errors import ConnectionLost, Unreachable
from paramserver.rpc.network import Channel, Dialer
from paramserver.rpc.requests import Buffer
from paramserver.rpc.wire.registry import RequestMessage

_Key = tuple[str, bool, bool]
"""Identifies a pooled connection: its address, whether it is for bulk data, and for replication."""


class ConnectionPool:
    """Opens connections on demand, shares them between requests, and replaces broken ones.

    Requests that send or receive a body use an address's bulk connection, all others its control
    connection, so heartbeats and reports never queue behind a model. There is no ordering between
    the two. A message class can opt out with `paramserver.rpc.wire.registry.RequestMessage.control`.

    Replication has a bulk connection of its own. A push that is canceled while it is being sent aborts
    its connection, which must not fail the replication of unrelated updates.
    """

    def __init__(self, network: Dialer) -> None:
        self._network = network
        self._channels: dict[_Key, Channel] = {}
        self._locks: MutableMapping[_Key, asyncio.Lock] = WeakValueDictionary()
        self._attempts: dict[str, set[asyncio.Timeout]] = {}
        self._closed = False

    def __repr__(self) -> str:
        addresses = sorted({address for address, *_ in self._channels})
        return f"<ConnectionPool to {', '.join(addresses) or 'no address'}>"

    async def connection(
        self, address: str, timeout: float, *, bulk: bool = False, replication: bool = False
    ) -> Channel:
        """Return the control, ``bulk`` or bulk ``replication`` connection, opening it if necessary.

        Raises:
            Unreachable: No connection within ``timeout`` seconds.
            NotReady: The handshake failed; see `paramserver.rpc.network.Dialer.connect`.
            ConnectionLost: The pool is closed, or `drop` was called for the address meanwhile.
        """
        key = address, bulk, replication
        channel = self._channels.get(key)
        if channel is not None and not channel.closed:
            return channel
        if self._closed:
            raise _shutdown_error(address)
        attempts = self._attempts.setdefault(address, set())
        attempt = asyncio.timeout(timeout)
        try:
            async with attempt:
                attempts.add(attempt)
                async with self._locks.setdefault(key, asyncio.Lock()):
                    channel = self._channels.get(key)
                    if channel is None or channel.closed:
                        channel = await self._connect(key, timeout)
        except TimeoutError:
            if attempt not in attempts:
                raise ConnectionLost(f"not connecting to {address}: the peer was removed") from None
            raise Unreachable(
                f"cannot reach {address}: no connection within {timeout:.1f} s; check that the "
                "peer is running"
            ) from None
        finally:
            attempts.discard(attempt)
            if not attempts and self._attempts.get(address) is attempts:
                del self._attempts[address]  # every run's driver has an address of its own
            del attempt  # it refers to this task, which may fail with this frame in its traceback
        return channel

    async def _connect(self, key: _Key, timeout: float) -> Channel:
        channel = await self._network.connect(key[0], timeout)
        if self._closed:
            await channel.close()
            raise _shutdown_error(key[0])
        self._register(key, channel)
        return channel

    def add(self, address: str, channel: Channel) -> None:
        """Use ``channel`` for all requests to ``address`` until it closes.

        A peer adds a `LoopbackChannel` for its own address, so that requests to itself need no socket.
        """
        for bulk, replication in ((False, False), (True, False), (True, True)):
            self._register((address, bulk, replication), channel)

    def _register(self, key: _Key, channel: Channel) -> None:
        def unregister() -> None:
            if self._channels.get(key) is channel:
                del self._channels[key]

        self._channels[key] = channel
        channel.add_close_callback(unregister)

    async def request[A](
        self,
        address: str,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_progress: Callable[[int], None] | None = None,
        replication: bool = False,
    ) -> A:
        """Send a request to ``address`` and return its reply; ``timeout`` includes connecting.

        See `paramserver.rpc.network.Channel.request` for the arguments and further errors. With
        ``replication``, a body travels on the connection for replication.

        Raises:
            Unreachable: No peer responds at ``address``; the request was not sent.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        bulk = bool(body or into) and not message.control
        replication = replication and bulk
        while True:
            channel = self._channels.get((address, bulk, replication))
            if channel is None or channel.closed:
                channel = await self.connection(
                    address, timeout, bulk=bulk, replication=replication
                )
                timeout = max(deadline - loop.time(), 0.001)
            try:
                return await channel.request(
                    message,
                    body,
                    timeout=timeout,
                    into=into,
                    attempt=attempt,
                    on_progress=on_progress,
                )
            except Unreachable:
                # This process was blocked, and the remote side closed the idle connection.
                timeout = deadline - loop.time()
                if not channel.closed or timeout <= 0:
                    raise

    async def drop(self, address: str) -> None:
        """Close the connections to ``address`` and abort attempts to connect to it.

        Their requests fail at once instead of waiting for a peer that may be frozen.
        """
        attempts = self._attempts.get(address, set())
        while attempts:
            attempt = attempts.pop()
            if not attempt.expired():
                attempt.reschedule(asyncio.get_running_loop().time())
        await asyncio.gather(*[c.close() for key, c in self._channels.items() if key[0] == address])

    async def close(self) -> None:
        """Close all connections and reject further requests."""
        self._closed = True
        await asyncio.gather(*[channel.close() for channel in self._channels.values()])


def _shutdown_error(address: str) -> ConnectionLost:
    return ConnectionLost(f"not connecting to {address}: this peer is shutting down")
