"""Client-side registry of a session's one-shot watches, which survive reconnects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from paramserver.coordination.store.interface import WatchKey, WatchKind
from paramserver.errors import OutcomeUnknown, ParamserverError, SessionExpired, Unavailable


@dataclass(eq=False, slots=True)
class _StoreWatch:
    futures: set[asyncio.Future[None]] = field(default_factory=set)
    armed: bool = False


class StoreWatches:
    """The pending watches of a session, by path and kind.

    A watch that could not be registered with the server fires when the client reconnects, so that its
    owner reads again.

    Args:
        arm: Registers a watch with the server.
        linked: Returns True while the client is connected.
    """

    def __init__(
        self, arm: Callable[[str, WatchKind], Awaitable[None]], linked: Callable[[], bool]
    ) -> None:
        self._arm_at_host = arm
        self._linked = linked
        self._watches: dict[WatchKey, _StoreWatch] = {}
        self._arming: set[asyncio.Task[None]] = set()

    def add(self, path: str, kind: WatchKind) -> asyncio.Future[None]:
        """Add a watch and return a future that completes when it fires."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        key = (path, kind)
        watch = self._watches.get(key)
        if watch is None:
            watch = self._watches[key] = _StoreWatch()
            if self._linked():
                task = asyncio.create_task(self._arm(key, watch), name=f"watch {path}")
                self._arming.add(task)
                task.add_done_callback(self._arming.discard)
        watch.futures.add(future)
        future.add_done_callback(watch.futures.discard)
        return future

    async def wait_registered(self) -> None:
        """Wait for all in-flight watch registrations to finish."""
        while self._arming:
            await asyncio.wait(tuple(self._arming))

    def fire(self, path: str, kind: WatchKind) -> None:
        """Complete the futures of a watch and remove it."""
        watch = self._watches.pop((path, kind), None)
        if watch is not None:
            for future in tuple(watch.futures):
                if not future.done():
                    future.set_result(None)

    def fire_unregistered(self, *, everything: bool) -> None:
        """Fire the watches never registered with the server, or all of them if ``everything``."""
        for key, watch in tuple(self._watches.items()):
            if everything or not watch.armed:
                self.fire(*key)

    async def close(self) -> None:
        """Cancel every watch."""
        tasks = tuple(self._arming)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for watch in self._watches.values():
            for future in tuple(watch.futures):
                future.cancel()
        self._watches.clear()

    async def _arm(self, key: WatchKey, watch: _StoreWatch) -> None:
        try:
            await self._arm_at_host(*key)
            watch.armed = True
        except Unavailable, OutcomeUnknown, SessionExpired:
            if self._linked() and self._watches.get(key) is watch:
                self.fire(*key)
        except ParamserverError as error:
            if self._watches.get(key) is watch:
                del self._watches[key]
            for future in tuple(watch.futures):
                if not future.done():
                    future.set_exception(error)
