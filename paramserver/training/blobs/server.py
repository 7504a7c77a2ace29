"""Serves a run's data files (blobs) from the driver to the workers.

Workers that cannot reach the driver get them through a relay on the scheduler's peer.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from paramserver.base import LONG_POLL_FRACTION, MAX_FAILED_TRANSFERS, MIN_RETRY_DELAY, Backoff
from paramserver.config import TableRunSpec
from paramserver.errors import BlobUnavailable, NotReady, ParamserverError, Unsupported
from paramserver.files import FileServer, FileStore, Pending
from paramserver.files.messages import BlobRange, write_request
from paramserver.rpc import ConnectionPool
from paramserver.training.blobs.messages import (
    DRIVER_STORE,
    MAX_BLOB_SIZE,
    MAX_PENDING_CHUNKS,
    RELAY_STORE,
    SIZE_PREFIX,
    AwaitWantedChunks,
    RefuseChunk,
    only_chunk,
)

log = logging.getLogger(__name__)

MAX_READS = 2
"""The most concurrent reads. They share the default executor with checkpoints."""
MAX_UPLOADS = 4
MAX_READ_SECONDS = 3600.0
"""Seconds after which a read no longer counts as progress, because it probably hangs."""
MAX_ERROR_CHARS = 1000


class _Read(NamedTuple):
    """The result of reading a chunk: its ``body``, or an ``error``."""

    body: bytes = b""
    error: str | None = None


@dataclass(eq=False, repr=False)
class BlobServer(FileStore):
    """Serves the blobs of one attempt of a run.

    Args:
        spec: The run.
        blobs: The file of each blob, by digest. Requests name only digests, never files. A lookup
            may block to rebuild the file.
        pool: Connections reserved for blobs.
        relay: Returns the address of the run's scheduler.
    """

    spec: TableRunSpec
    blobs: Mapping[str, Path]
    pool: ConnectionPool
    relay: Callable[[], str]

    def __post_init__(self) -> None:
        self._wait = LONG_POLL_FRACTION * self.spec.timeout
        self._group = asyncio.TaskGroup()
        self._reading: dict[BlobRange, asyncio.Task[_Read]] = {}
        self._reads = asyncio.Semaphore(MAX_READS)
        self._uploads = asyncio.Semaphore(MAX_UPLOADS)
        self._uploading: dict[BlobRange, None] = {}
        self._progress = self._failed_uploads = 0

    async def read_blobs(self, path: str, ranges: Sequence[BlobRange]) -> bytes | Pending:
        """Return a chunk for a worker of the run that ``path`` names."""
        if path != self.spec.name:
            raise Unsupported(f"this peer does not drive run {path!r}")
        chunk = only_chunk(ranges)
        if (reading := self._reading.get(chunk)) is None:
            if len(self._reading) >= MAX_PENDING_CHUNKS:
                raise NotReady(f"the driver is already reading {MAX_PENDING_CHUNKS} chunks")
            reading = self._reading[chunk] = self._group.create_task(self._read(chunk))
            reading.add_done_callback(lambda _: self._reading.pop(chunk))
        if not (await asyncio.wait({reading}, timeout=self._wait))[0]:
            return Pending(self._progress)
        if reading.cancelled():
            raise NotReady(f"the driver of run {self.spec.name} is stopping")
        body, error = reading.result()
        if error is not None:
            raise BlobUnavailable(error)
        return body

    async def run(self, files: FileServer) -> None:
        """Serve blobs until cancelled, through a peer's file server and by uploads to the relay."""
        async with self._group:
            files.stores[DRIVER_STORE] = self
            try:
                while True:
                    for chunk in await self._wanted():
                        if len(self._uploading) < MAX_PENDING_CHUNKS:
                            self._uploading[chunk] = None
                            self._group.create_task(self._upload(chunk))
            finally:
                if files.stores.get(DRIVER_STORE) is self:
                    del files.stores[DRIVER_STORE]

    async def _wanted(self) -> list[BlobRange]:
        """Ask the relay which chunks workers are waiting for, and return those not yet being uploaded.

        Failed requests are retried indefinitely, because the driver detects a lost run by other means.
        """
        spec = self.spec
        backoff = Backoff()
        while True:
            poll = AwaitWantedChunks(spec.name, [*self._uploading], self._progress)
            try:
                reply = await self.pool.request(
                    self.relay(), poll, timeout=spec.timeout, attempt=spec.attempt
                )
            except ParamserverError:
                await backoff.sleep()
            else:
                return [chunk for chunk in reply.chunks if chunk not in self._uploading]

    async def _upload(self, chunk: BlobRange) -> None:
        """Upload a chunk once; after a failure the relay still lists it as wanted."""
        spec = self.spec
        async with self._uploads:
            body, failure = await self._read(chunk)
            write = write_request(f"{RELAY_STORE}/{spec.name}/{spec.attempt}", [chunk], body)
            try:
                await self.pool.request(
                    self.relay(),
                    write if failure is None else RefuseChunk(spec.name, chunk, failure),
                    [body] if body else (),
                    timeout=spec.timeout,
                    attempt=spec.attempt,
                    on_progress=self._record_progress,
                )
            except ParamserverError as error:
                log.debug("could not upload a chunk of blob %.12s: %s", chunk.digest, error)
                self._failed_uploads += 1
                await asyncio.sleep(MIN_RETRY_DELAY)
            else:
                self._failed_uploads = 0
                self._record_progress(len(body))
        del self._uploading[chunk]

    def _record_progress(self, size: int) -> None:
        # Uploads that always break midway must not keep the workers waiting forever.
        if self._failed_uploads < MAX_FAILED_TRANSFERS * MAX_UPLOADS:
            self._progress += size

    async def _read(self, chunk: BlobRange) -> _Read:
        """Read a chunk of a blob on another thread.

        The task may first have to rebuild the blob. Meanwhile, for up to `MAX_READ_SECONDS`, the
        progress counter is advanced so that waiting workers do not time out.
        """
        loop = asyncio.get_running_loop()
        async with self._reads:
            reading = loop.run_in_executor(None, self._read_file, chunk)
            deadline = loop.time() + MAX_READ_SECONDS
            while not (await asyncio.wait({reading}, timeout=self._wait))[0]:
                if loop.time() < deadline:
                    self._progress += 1
            return reading.result()

    def _read_file(self, chunk: BlobRange) -> _Read:
        what = f"blob {chunk.digest:.12} of run {self.spec.name}"
        try:
            path = self.blobs.get(chunk.digest)
            if path is None:
                return _Read(error=f"the driver has no {what}")
            with path.open("rb", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                if chunk.offset == 0:
                    body = SIZE_PREFIX.pack(size)
                else:
                    body = os.pread(file.fileno(), chunk.length, chunk.offset - SIZE_PREFIX.size)
        except (OSError, ParamserverError) as error:
            reason = str(error)[:MAX_ERROR_CHARS].encode(errors="replace").decode()
            return _Read(error=f"the driver cannot read {what}: {reason}")
        if size > MAX_BLOB_SIZE:
            return _Read(error=f"{what} has {size:,} bytes; the limit is {MAX_BLOB_SIZE:,}")
        if len(body) != chunk.length:
            return _Read(error=f"{what} has only {size:,} bytes")
        return _Read(body)
