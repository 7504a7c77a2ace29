"""Client connections that lose or delay pushes and lose their replies."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from typing import Any

from paramserver.cluster.messages import GetMap
from paramserver.errors import ConnectionLost, ParamserverError
from paramserver.rpc.network import Network
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.requests import Buffer
from paramserver.rpc.wire.registry import RequestMessage
from paramserver.shard.messages import Push

FAULT_RATE = 0.2
"""Probability of each of the three faults, per request."""
MEAN_DELAY = 0.1
"""Mean delay of a delayed request in seconds."""


class LossyLinks(ConnectionPool):
    """A connection pool in which most push requests fail with `ConnectionLost`.

    The request is lost, its reply is lost, or the request is delayed so that it races with its own
    retry. ``on_reply`` is called with each push whose reply arrives.

    Attributes:
        lossy: If False, no push fails.
        stale_map: If True, cluster map replies are dropped, so the client keeps its old map.
    """

    def __init__(
        self, network: Network, rng: random.Random, on_reply: Callable[[Push], None]
    ) -> None:
        super().__init__(network)
        self._rng = rng
        self._on_reply = on_reply
        self.lossy = True
        self.stale_map = False
        self._delayed: set[asyncio.Task[None]] = set()

    async def request[A](
        self,
        address: str,
        message: RequestMessage[A],
        body: Sequence[Buffer] = (),
        *,
        timeout: float,
        attempt: int = 0,
        **options: Any,
    ) -> A:
        """Send a request; see `ConnectionPool.request`."""
        fails = self.lossy and isinstance(message, Push)
        fault = int(self._rng.random() / FAULT_RATE) if fails else None
        if fault == 0:
            raise ConnectionLost(f"the request to {address} was lost")
        if fault == 1:
            copy = [bytes(piece) for piece in body]
            delayed = asyncio.create_task(
                self._send_delayed(address, message, copy, timeout, attempt)
            )
            self._delayed.add(delayed)
            delayed.add_done_callback(self._delayed.discard)
            raise ConnectionLost(f"the request to {address} was delayed")
        reply = await super().request(
            address, message, body, timeout=timeout, attempt=attempt, **options
        )
        if fault == 2:
            raise ConnectionLost(f"the reply from {address} was lost")
        if self.stale_map and isinstance(message, GetMap):
            raise ConnectionLost(f"the cluster map from {address} was lost")
        if isinstance(message, Push):
            self._on_reply(message)
        return reply

    async def _send_delayed[A](
        self,
        address: str,
        message: RequestMessage[A],
        body: Sequence[Buffer],
        timeout: float,
        attempt: int,
    ) -> None:
        await asyncio.sleep(self._rng.expovariate(1 / MEAN_DELAY))
        with contextlib.suppress(ParamserverError):  # nobody waits for this reply
            await super().request(address, message, body, timeout=timeout, attempt=attempt)

    async def until_arrived(self) -> None:
        """Wait until all delayed requests have completed."""
        await asyncio.gather(*self._delayed)
