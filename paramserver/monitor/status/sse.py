"""Server-sent events: streams the status document once per second."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable


class StatusBroadcaster:
    """Streams a peer's status to subscribers; without subscribers, no document is built.

    All subscribers wake at whole seconds of the event loop's clock and share one encoded document.

    Args:
        document: Returns the encoded status document.
    """

    def __init__(self, document: Callable[[], Awaitable[bytes]]) -> None:
        self._document = document
        self._closing = asyncio.Event()
        self._event = b""
        self._second = -1.0
        self._building = asyncio.Lock()

    def close(self) -> None:
        """End every stream after sending the current document."""
        self._closing.set()

    async def stream_to(
        self, send: Callable[[bytes], Awaitable[None]], authorized: Callable[[], bool]
    ) -> None:
        """Call `send` with an event now, every second, and at `close`; its errors propagate.

        The stream ends once ``authorized`` returns False, as it does after its token was rotated.
        """
        loop = asyncio.get_running_loop()
        second: float = math.floor(loop.time())
        while authorized():
            async with self._building:
                if second > self._second:
                    self._event = b"data: " + await self._document() + b"\n\n"
                    self._second = second
            await send(self._event)
            if second == math.inf:
                return
            try:
                async with asyncio.timeout_at(second + 1):
                    await self._closing.wait()
                second = math.inf  # send one final event with the final status
            except TimeoutError:
                second = max(second + 1, math.floor(loop.time()))
