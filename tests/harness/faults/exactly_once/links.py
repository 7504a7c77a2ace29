"""Connections of a client that lose pushes on their way, and their answers."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from paramserver.errors import ConnectionLost, ParamserverError
from paramserver.transport.network import Network
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Buffer
from paramserver.wire.messages.cluster import GetMap
from paramserver.wire.messages.shard import Push
from paramserver.wire.registry import RequestMessage

A = TypeVar("A")

SHARE = 0.2
"""The share of requests that each of the three faults befalls."""
LATE = 0.1
"""Seconds by which a late request arrives after its repetition may have been sent, on average."""


class LossyLinks(ConnectionPool):
    """Connections on which most requests to push fail, as if the connection had ended.

    The request is lost, or its answer, or the request arrives late: then its repetition is under way
    too, or answered already. If ``lossy`` is False all is well. ``on_answer`` is called with each push
    whose answer arrives. While ``behind`` is True, no newer map does.
    """

    def __init__(
        self, network: Network, chance: random.Random, on_answer: Callable[[Push], None]
    ) -> None:
        super().__init__(network)
        self._chance = chance
        self._on_answer = on_answer
        self.lossy = True
        self.behind = False
        self._late: set[asyncio.Task[None]] = set()

    async def request(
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
        fault = int(self._chance.random() / SHARE) if fails else None
        if fault == 0:
            raise ConnectionLost(f"the request to {address} was lost")
        if fault == 1:
            copy = [bytes(piece) for piece in body]
            late = asyncio.create_task(self._arrive_late(address, message, copy, timeout, attempt))
            self._late.add(late)
            late.add_done_callback(self._late.discard)
            raise ConnectionLost(f"the request to {address} is late")
        answer = await super().request(
            address, message, body, timeout=timeout, attempt=attempt, **options
        )
        if fault == 2:
            raise ConnectionLost(f"the answer of {address} was lost")
        if self.behind and isinstance(message, GetMap):
            raise ConnectionLost(f"the map of {address} was lost")
        if isinstance(message, Push):
            self._on_answer(message)
        return answer

    async def _arrive_late(
        self,
        address: str,
        message: RequestMessage[A],
        body: Sequence[Buffer],
        timeout: float,
        attempt: int,
    ) -> None:
        await asyncio.sleep(self._chance.expovariate(1 / LATE))
        with contextlib.suppress(ParamserverError):  # the answer is not waited for
            await super().request(address, message, body, timeout=timeout, attempt=attempt)

    async def until_arrived(self) -> None:
        """Wait until no request is under way."""
        await asyncio.gather(*self._late)
