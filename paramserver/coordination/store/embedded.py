"""The embedded backend: a coordination store hosted in this process."""

from __future__ import annotations

import asyncio
import time

from paramserver.base import Clock
from paramserver.coordination.store.interface import StoreLink
from paramserver.coordination.store.service import StoreService
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.store.tree import TICK, Tree
from paramserver.errors import DeadlineExceeded
from paramserver.rpc import RequestMessage


class LocalLink:
    """A `StoreLink` to a service in this process."""

    def __init__(self, service: StoreService) -> None:
        self._service = service

    async def request[A](self, message: RequestMessage[A], *, timeout: float) -> A:
        """Call the service and return its reply within ``timeout`` seconds."""
        try:
            async with asyncio.timeout(timeout):
                return await self._service.answer(message)
        except TimeoutError:
            raise DeadlineExceeded(
                f"no reply from the embedded coordinator to {type(message).__name__} "
                f"within {timeout:g} s"
            ) from None

    async def close(self) -> None:
        """Do nothing: a local link has no connection."""


class TreeHost:
    """Hosts the coordination store in this process: its znodes, request service and expiry timer."""

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self._clock = clock
        self.tree = Tree(clock())
        self.service = StoreService(self.tree, clock)

    async def run(self) -> None:
        """Expire timed-out sessions on every tick, until canceled."""
        while True:
            await asyncio.sleep(TICK)
            self.tree.tick(self._clock())

    async def dial(self, seconds: float) -> StoreLink:
        """Return a link that calls the coordination store directly, without a network connection."""
        return LocalLink(self.service)


class EmbeddedStore(CoordinationStore):
    """A coordination store that hosts its znode tree in this process.

    Requires a running event loop. Other processes access ``tree`` through ``service``. The
    tree stays readable after `close`.

    Args:
        session_timeout: Timeout of this process's own session, in seconds.
        clock: Monotonic time source, in seconds.
    """

    def __init__(self, *, session_timeout: float, clock: Clock = time.monotonic) -> None:
        host = TreeHost(clock)
        self.tree = host.tree
        self.service = host.service
        super().__init__(host.dial, "this process", session_timeout=session_timeout, clock=clock)
        self._ticking = asyncio.create_task(host.run(), name="embedded coordinator")
        self._keeper.start(None)

    async def close(self) -> None:
        """Close this process's session and stop the session expiry timer."""
        await super().close()
        self._ticking.cancel()
        await asyncio.gather(self._ticking, return_exceptions=True)
