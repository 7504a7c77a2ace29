"""Serves a daemon's stored run, and keeps the files that its clients are still downloading."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from paramserver.base import MIN_RETRY_DELAY, MIN_TRANSFER_RATE
from paramserver.checkpoint import Directory
from paramserver.errors import StorageFailed
from paramserver.files import CachedBlobs, FileServer
from paramserver.remote.detached.messages import ReadStates, StoredStates, SubmitRun
from paramserver.remote.detached.replication import PinnedStorage, StoredCopy
from paramserver.remote.detached.service import StoredRunService
from paramserver.rpc import Request, Response, await_response
from paramserver.training.copies.messages import CopyProgress

PIN_ATTEMPTS = 25
"""The most attempts to pin a run's state with all its files. They span two of the driver's writes."""


@dataclass
class _Reader:
    """A client process, which may be receiving a reply until ``busy_until``."""

    busy_until: float
    unsubscribe: Callable[[], None] = lambda: None


class Readers:
    """Serves a stored run, and keeps the files that a client is reading from being deleted.

    A reply may sit in the buffers of a slow SSH connection long after it was sent. A client therefore
    counts as busy for as long as its replies take at `MIN_TRANSFER_RATE`, unless it disconnects or
    starts over. Its pin lasts ``patience`` seconds longer, which is how long it retries.

    ``on_change`` is called whenever a run has been submitted or pushed completely.

    Attributes:
        service: Answers from the storage.
        handlers: The requests that `serve` accepts, with their handlers.
    """

    def __init__(
        self,
        storage: Directory,
        replica: StoredCopy,
        patience: float,
        on_change: Callable[[], None],
        cache: CachedBlobs | None = None,
    ) -> None:
        self._pinned = PinnedStorage(storage, replica.stored.name)
        self.service = StoredRunService(self._pinned, patience, lambda: None, cache=cache)
        files = FileServer()
        self.handlers = {**files.handlers, **self.service.serve(files), **replica.serve(files)}
        self._on_change = on_change
        self._call = replica.call
        self._patience = patience
        self._now = asyncio.get_running_loop().time
        self._readers: dict[tuple[str, int], _Reader] = {}

    async def serve(self, request: Request[Any]) -> Response:
        """Answer a request about the stored run."""
        message = request.message
        remote = request.connection.remote
        client = (remote.name, remote.incarnation)
        reader = self._readers.setdefault(client, _Reader(self._now()))

        def finish() -> None:
            reader.busy_until = self._now()

        if isinstance(message, ReadStates) and message.pin:
            finish()
            return await self._pin(client, message.pin)
        response = await await_response(self.handlers[type(message)](request))
        reply = response.message
        if isinstance(message, SubmitRun) or (isinstance(reply, CopyProgress) and reply.directory):
            self._on_change()
        if response.body:
            seconds = sum(map(len, response.body)) / MIN_TRANSFER_RATE
            reader.busy_until = max(reader.busy_until, self._now() + seconds)
            reader.unsubscribe()
            reader.unsubscribe = request.connection.add_close_callback(finish)
        return response

    async def _pin(self, client: tuple[str, int], name: str) -> Response:
        for _ in range(PIN_ATTEMPTS):
            state, is_whole = await self._call(self._pinned.pin, client, name)
            if is_whole:
                break
            await asyncio.sleep(MIN_RETRY_DELAY)
        return Response(StoredStates([state.model_dump_json()] if state is not None else []))

    async def expire(self) -> None:
        """Drop the pins of the clients that have left."""
        oldest = self._now() - self._patience
        gone = [client for client, reader in self._readers.items() if reader.busy_until < oldest]
        for client in gone:
            self._readers.pop(client).unsubscribe()
        if gone:
            with contextlib.suppress(StorageFailed):
                await self._call(self._pinned.unpin, gone)
