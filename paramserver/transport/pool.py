"""The outgoing connections of one peer: one an address, made on demand, shared by all requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeVar

from paramserver.errors import ConnectionLost, Unreachable
from paramserver.transport.network import Channel, Network
from paramserver.transport.requests import Buffer
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")


class ConnectionPool:
    """Channels by address; a broken one is made anew by the next request."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._open: dict[str, Channel] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._attempts: dict[str, set[asyncio.Timeout]] = {}
        self._closed = False

    def __repr__(self) -> str:
        return f"<ConnectionPool to {', '.join(sorted(self._open)) or 'no address'}>"

    async def connection(self, address: str, timeout: float) -> Channel:
        """Return the connection to ``address``; make it, within ``timeout`` seconds, if there is none.

        Raises:
            Unreachable, NotReady: see `paramserver.transport.network.Network.connect`.
            ConnectionLost: this pool is closed, or the address was dropped meanwhile.
        """
        found = self._open.get(address)
        if found is not None and not found.closed:
            return found
        if self._closed:
            raise self._leaving(address)
        lock = self._locks.setdefault(address, asyncio.Lock())
        attempts = self._attempts.setdefault(address, set())
        attempt = asyncio.timeout(timeout)
        try:
            async with attempt:
                attempts.add(attempt)
                async with lock:
                    found = self._open.get(address)
                    if found is None or found.closed:
                        found = await self._connect(address, timeout)
        except TimeoutError:
            if attempt not in attempts:
                raise ConnectionLost(f"not connecting to {address}: it was dropped") from None
            raise Unreachable(
                f"cannot reach {address}: no connection within {timeout:.1f} s; check that the "
                "peer runs there"
            ) from None
        finally:
            attempts.discard(attempt)
            del attempt  # it refers to this task, which may fail with this frame in its traceback
        return found

    async def _connect(self, address: str, timeout: float) -> Channel:
        made = await self._network.connect(address, timeout)
        if self._closed:
            await made.close()
            raise self._leaving(address)
        self.add(address, made)
        return made

    def add(self, address: str, channel: Channel) -> None:
        """Use a channel for the requests to ``address`` until it closes."""
        self._open[address] = channel
        channel.add_close_callback(lambda: self._forget(address, channel))

    def _forget(self, address: str, connection: Channel) -> None:
        if self._open.get(address) is connection:
            del self._open[address]

    def _leaving(self, address: str) -> ConnectionLost:
        return ConnectionLost(f"not connecting to {address}: this peer is leaving")

    async def request(
        self,
        address: str,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        into: Sequence[memoryview] | None = None,
        attempt: int = 0,
        on_interim: Callable[[object], None] | None = None,
    ) -> A:
        """Send a request to ``address``, within a timeout that covers connecting.

        See `paramserver.transport.network.Channel.request`.

        Raises:
            Unreachable: no peer answers there; the request was not sent.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout
        while True:
            connection = self._open.get(address)
            if connection is None or connection.closed:
                connection = await self.connection(address, timeout)
                timeout = max(until - loop.time(), 0.001)
            try:
                return await connection.request(
                    message,
                    body,
                    timeout=timeout,
                    into=into,
                    attempt=attempt,
                    on_interim=on_interim,
                )
            except Unreachable:
                # This process was busy, and the other side had given the silent connection up.
                timeout = until - loop.time()
                if not connection.closed or timeout <= 0:
                    raise

    async def drop(self, address: str) -> None:
        """Close the connection to ``address``, and end attempts to connect: all that wait there fail.

        A frozen peer would answer neither.
        """
        attempts = self._attempts.get(address, set())
        while attempts:
            attempt = attempts.pop()
            if not attempt.expired():
                attempt.reschedule(asyncio.get_running_loop().time())
        if (found := self._open.get(address)) is not None:
            await found.close()

    async def close(self) -> None:
        """Close all connections."""
        self._closed = True
        await asyncio.gather(*(one.close() for one in list(self._open.values())))
