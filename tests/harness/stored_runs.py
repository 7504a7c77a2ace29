"""Connects a client of stored runs to a daemon's real services, without a network."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from paramserver.checkpoint.storage.directory import LocalDirectory
from paramserver.config import ClusterConfig
from paramserver.errors import NotReady
from paramserver.files import CachedBlobs
from paramserver.remote import StoredCopy, StoredRuns
from paramserver.remote.daemon.readers import Readers


class StorageHost:
    """A host's copy of the run "run", and a link to it that can stall or break.

    Attributes:
        sent: The size of each body that was sent to the host.
        bulk: While it is clear, only urgent reads are answered.
    """

    def __init__(self, root: Path, cache: CachedBlobs | None = None) -> None:
        root.mkdir(exist_ok=True)
        self.root = root
        self.storage = LocalDirectory(root).sub("storage")
        self.copy = StoredCopy(self.storage, "run", root, cache)
        self.stored = self.copy.stored
        self.on_change = mock.Mock()
        self.readers = Readers(self.storage, self.copy, 60.0, self.on_change, cache)
        self._connection = mock.Mock()
        self.sent: list[int] = []
        self.is_down = False
        self.refused = 0
        self.bulk = asyncio.Event()
        self.bulk.set()

    def close(self) -> None:
        """Release the threads."""
        self.readers.service.close()
        self.copy.close()

    def client(self, patience: float = 60.0) -> StoredRuns:
        """Return a new client of this host."""
        cluster = ClusterConfig().model_copy(update={"recovery_timeout": patience})
        pool = mock.Mock(request=self._request)
        return StoredRuns(mock.AsyncMock(return_value=["host"]), pool, cluster)

    async def _request(
        self, _: str, message: Any, body: Sequence[bytes], into: Any, **__: Any
    ) -> Any:
        if self.is_down:
            self.refused += 1
            raise NotReady("no route")
        if into and not message.control:
            await self.bulk.wait()
        self.sent += map(len, body)
        request = mock.Mock(message=message, body=b"".join(body), connection=self._connection)
        response = await self.readers.serve(request)
        if into:
            into[0][:] = response.body[0]
        return response.message
