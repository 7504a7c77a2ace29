"""The newest map that a peer or client knows, and how it learns a newer one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from paramserver.base.identity import PeerId
from paramserver.base.timing import (
    HEDGE_DELAY,
    MAP_REPLY_TIMEOUT,
    MAX_RETRY_DELAY,
    MIN_RETRY_DELAY,
)
from paramserver.base.waiting import Notifier, cancel_and_wait, hedged_request
from paramserver.cluster.map import ClusterMap, parse_map, removed_members
from paramserver.errors import ClientClosed, NotReady, ParamserverError
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.cluster import GetMap
from paramserver.wire.registry import RequestMessage

log = logging.getLogger(__name__)

A = TypeVar("A")
T = TypeVar("T")

CLIENT_CLOSED_MESSAGE = (
    "this client is closed: make its calls before the end of its `with`, or connect again"
)


class MapView:
    """The newest map known here; ``lost`` is True if the coordinator has it no more."""

    def __init__(self) -> None:
        self.map = ClusterMap()
        self.lost = False
        self.changes = Notifier()

    def __repr__(self) -> str:
        return f"<MapView of {self.map.serial}: {sorted(self.map.tables)}, run {self.map.run}>"

    def address(self, peer: PeerId) -> str:
        """Return a member's address.

        Raises:
            NotReady: the map does not name it.
        """
        for member in self.map.members:
            if member.id == peer:
                return member.address
        raise NotReady(f"{peer} is not in the map")

    def update(self, cluster_map: ClusterMap) -> bool:
        """Take a map if it is newer than the one known; return True if it was."""
        if cluster_map.serial <= self.map.serial:
            return False
        self.map = cluster_map
        self.changes.notify()
        return True


class MapSource(Protocol):
    """The source of a client's maps."""

    @property
    def view(self) -> MapView:
        """The newest map known."""

    async def wait_for_newer(self, serial: int, timeout: float) -> bool:
        """Wait for a map beyond ``serial``, ``timeout`` at most; return True if it is known."""

    def start_refresh(self) -> None:
        """Begin to look for a newer map, if nothing does."""


class LocalMap:
    """The map of a peer that follows the coordinator itself."""

    def __init__(self, view: MapView) -> None:
        self._view = view

    def __repr__(self) -> str:
        return f"<LocalMap: {self._view!r}>"

    @property
    def view(self) -> MapView:
        """The newest map known."""
        return self._view

    async def wait_for_newer(self, serial: int, timeout: float) -> bool:
        """Wait for a map beyond ``serial``, ``timeout`` at most; return True if it is known."""
        return await self._view.changes.until(lambda: self._view.map.serial > serial, timeout)

    def start_refresh(self) -> None:
        """Do nothing: newer maps come by themselves."""


class RemoteMap:
    """The map as other peers know it, for clients that do not follow the coordinator.

    Any peer will do: those at ``addresses``, then the members of the last map. The next one is asked
    once a peer fails or is silent for `HEDGE_DELAY`. Close it when it is no longer needed: all else
    raises `ClientClosed` from then on.
    """

    def __init__(self, pool: ConnectionPool, addresses: Sequence[str]) -> None:
        self._pool = pool
        self._addresses = tuple(addresses)
        self._view = MapView()
        self._poll_task: asyncio.Task[None] | None = None
        self._closed = False

    def __repr__(self) -> str:
        return f"<RemoteMap of {', '.join(self._addresses)}: {self._view!r}>"

    @property
    def view(self) -> MapView:
        """The newest map known."""
        self._raise_if_closed()
        return self._view

    def _raise_if_closed(self) -> None:
        if self._closed:
            raise ClientClosed(CLIENT_CLOSED_MESSAGE)

    async def close(self) -> None:
        """Ask no more."""
        self._closed = True
        if self._poll_task is not None:
            await cancel_and_wait(self._poll_task)

    async def request(self, message: RequestMessage[A], timeout: float) -> A:
        """Return the answer of the first peer that has one, within ``timeout`` seconds.

        Raises:
            RequestFailed: no peer answers; the text names the first that was asked.
            ParamserverError: a peer's refusal.
        """
        return await self._try_peers(lambda address: self._request(address, message, timeout))

    async def refresh(self, timeout: float) -> None:
        """Learn the map as a peer knows it now; see `request`."""
        reply = await self.request(GetMap(after=self._view.map.serial, wait=0.0), timeout)
        if reply.document is not None:
            self._view.update(parse_map(reply.document))

    async def wait_for_newer(self, serial: int, timeout: float) -> bool:
        """Wait for a map beyond ``serial``, ``timeout`` at most; return True if it is known.

        All that wait share one request, which goes on beyond ``timeout``: the next ones wait for it.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while self._view.map.serial <= serial and (remaining := deadline - loop.time()) > 0:
            self.start_refresh()
            task = self._poll_task
            assert task is not None
            await asyncio.wait({task}, timeout=remaining)
            self._raise_if_closed()
            if task.done():
                task.result()
        return self._view.map.serial > serial

    def start_refresh(self) -> None:
        """Begin to look for a newer map, if nothing does."""
        if not self._closed and (self._poll_task is None or self._poll_task.done()):
            loop = asyncio.get_running_loop()
            self._poll_task = loop.create_task(self._poll(), name="look for a newer map")

    async def _poll(self) -> None:
        """Ask every known peer for a newer map, until one has it."""
        try:
            await self._try_peers(self._fetch_newer)
        except ParamserverError as error:
            log.debug("no newer map: %s", error)
            await asyncio.sleep(MIN_RETRY_DELAY)

    async def _fetch_newer(self, address: str) -> None:
        """Take a peer's map if it is newer.

        Raises:
            NotReady: the peer has no newer one; its map may even be older.
        """
        request = GetMap(after=self._view.map.serial, wait=MAX_RETRY_DELAY)
        reply = await self._request(address, request, MAX_RETRY_DELAY + MAP_REPLY_TIMEOUT)
        if reply.document is None:
            raise NotReady(f"{address} has no map beyond {request.after}")
        cluster_map, known = parse_map(reply.document), self._view.map
        if self._view.update(cluster_map):
            gone = [member.address for member in removed_members(known, cluster_map)]
            await asyncio.gather(*map(self._pool.drop, gone))

    async def _request(self, address: str, message: RequestMessage[A], timeout: float) -> A:
        return await self._pool.request(address, message, timeout=timeout)

    async def _try_peers(self, call: Callable[[str], Coroutine[Any, Any, T]]) -> T:
        members = (member.address for member in self.view.map.members)
        known = dict.fromkeys((*self._addresses, *members))
        return await hedged_request(map(call, known), HEDGE_DELAY)
