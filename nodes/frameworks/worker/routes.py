"""Chooses the peer from which a newcomer reads a state: another worker, or else the driver."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence

from nodes.frameworks.messages import StateHolder
from nodes.frameworks.worker.link import DriverLink
from paramserver.base import MAX_FAILED_TRANSFERS, cancel_and_wait
from paramserver.errors import ParamserverError, Rejected, RequestFailed
from paramserver.files import RoutedRequest
from paramserver.files.messages import BlobReply

log = logging.getLogger(__name__)


class StateRoute:
    """Sends the requests for one state to the best peer that still works.

    All copies of a state have the same bytes, so the ranges that have arrived stay valid when the route
    changes. The caller must `close` the route.

    Args:
        driver: The link to the driver, which is the last resort.
        holders: The workers that have the state, the best one first.
    """

    def __init__(self, driver: DriverLink, holders: Sequence[StateHolder]) -> None:
        self._driver = driver
        self._pool = driver.peer.blob_pool
        self._cluster = driver.peer.config.cluster
        self._holders = list(holders)
        self._dials: dict[StateHolder, asyncio.Task[str | None]] = {}
        self._failures = Counter[StateHolder]()  # since the holder's last range
        self._choosing = asyncio.Lock()

    async def send(self, request: RoutedRequest[BlobReply]) -> BlobReply:
        """Send a request once; this is the route of a `FileClient`."""
        timeout = self._cluster.timeout
        holder = await self._choose()
        if holder is None:
            return await request.send(self._pool, self._driver.address, timeout)
        dial = self._dials[holder]
        try:
            reply = await request.send(self._pool, holder.address, timeout)
        except ParamserverError as error:
            # The requests in flight fail together, which counts as one failure.
            if self._dials.get(holder) is dial:
                del self._dials[holder]
                self._failures[holder] += 1
                if isinstance(error, Rejected) or self._failures[holder] >= MAX_FAILED_TRANSFERS:
                    self._give_up(holder, str(error))
            raise RequestFailed(f"{holder.name}: {error}") from error
        if reply.pending is None:
            self._failures[holder] = 0
        return reply

    async def close(self) -> None:
        """Abandon the attempts to connect that have not ended."""
        await cancel_and_wait(*self._dials.values())

    async def _choose(self) -> StateHolder | None:
        """Return the best worker that accepts a connection, or None if there is none.

        All workers are dialed at once, so a firewall that drops packets costs one timeout in all.
        """
        async with self._choosing:
            for holder in self._holders:
                if holder not in self._dials:
                    self._dials[holder] = asyncio.create_task(self._dial(holder))
            for holder in list(self._holders):
                problem = await self._dials[holder]
                if problem is None:
                    return holder
                self._give_up(holder, problem)
        return None

    async def _dial(self, holder: StateHolder) -> str | None:
        """Connect to a worker, and return None, or else the reason why that has failed."""
        timeout = self._cluster.failure_timeout
        try:
            channel = await self._pool.connection(holder.address, timeout, bulk=True)
        except ParamserverError as error:
            return str(error)
        if channel.remote.name != holder.name:  # the address may be another machine's loopback
            return f"{holder.address} leads to {channel.remote.name}"
        return None

    def _give_up(self, holder: StateHolder, reason: str) -> None:
        self._holders.remove(holder)
        if not self._holders:
            log.info("fetching the script's state through the driver (%s: %s)", holder.name, reason)
