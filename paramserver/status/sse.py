"""Server-sent events: the status document each second."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable


class StatusBroadcaster:
    """The events of one peer. Without a listener no document is made.

    All listeners wake at the same whole seconds of the loop's clock and share one encoded document.
    """

    def __init__(self, document: Callable[[], bytes]) -> None:
        self._document = document
        self._closing = asyncio.Event()
        self._event = b""
        self._second = -1.0

    def close(self) -> None:
        """End every listener's answer with the document as it is now."""
        self._closing.set()

    async def send_to(self, listener: Callable[[bytes], Awaitable[None]]) -> None:
        """Send the document now, each second, and once more at `close`; a listener's error ends it."""
        loop = asyncio.get_running_loop()
        second: float = math.floor(loop.time())
        while True:
            if second > self._second:
                self._event = b"data: " + self._document() + b"\n\n"
                self._second = second
            await listener(self._event)
            if second == math.inf:
                return
            try:
                async with asyncio.timeout_at(second + 1):
                    await self._closing.wait()
                second = math.inf  # the last event says how all ended
            except TimeoutError:
                second = max(second + 1, math.floor(loop.time()))
