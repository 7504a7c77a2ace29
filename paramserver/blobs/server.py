"""The driver's side of blob delivery: replies to workers, directly or through the relay."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path

from paramserver.base.timing import MAX_FAILED_TRANSFERS, MAX_RETRY_DELAY, MIN_RETRY_DELAY
from paramserver.errors import BlobUnavailable, ParamserverError, Unsupported
from paramserver.spec.run import RunSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.transport.requests import Handler, Request, Response, collect_handlers, handles
from paramserver.wire.messages.blobs import (
    MAX_BLOB_SIZE,
    MAX_PENDING_CHUNKS,
    AwaitWantedChunks,
    Chunk,
    ChunkReply,
    FetchChunk,
    UploadChunk,
)

log = logging.getLogger(__name__)

MAX_READS = 2
"""Concurrent reads, which share the default executor with checkpoints."""
MAX_UPLOADS = 4
MAX_ERROR_CHARS = 1000


class BlobServer:
    """Serves the blobs of one attempt of a run.

    Args:
        spec: The run.
        blobs: The file of each blob, by digest. Requests name only digests, never files.
        pool: Connections reserved for blobs.
        relay: Returns the address of the run's scheduler.
    """

    def __init__(
        self,
        spec: RunSpec,
        blobs: Mapping[str, Path],
        pool: ConnectionPool,
        relay: Callable[[], str],
    ) -> None:
        self._spec = spec
        self._blobs = blobs
        self._pool = pool
        self._relay = relay
        self._reads = asyncio.Semaphore(MAX_READS)
        self._uploads = asyncio.Semaphore(MAX_UPLOADS)
        self._uploading: dict[Chunk, None] = {}
        self._uploaded = self._failed_uploads = 0

    @handles(FetchChunk)
    async def _fetch(self, request: Request[FetchChunk]) -> Response:
        if request.message.run != self._spec.name:
            raise Unsupported(f"this peer does not drive run {request.message.run!r}")
        size, body = await self._read(request.message.chunk)
        return Response(ChunkReply(size), [body] if body else ())

    async def run(self, handlers: dict[type, Handler]) -> None:
        """Serve until cancelled: add to a peer's ``handlers``, and upload what the relay wants."""
        own = collect_handlers(self)
        handlers.update(own)
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    for chunk in await self._wanted():
                        if len(self._uploading) < MAX_PENDING_CHUNKS:
                            self._uploading[chunk] = None
                            group.create_task(self._upload(chunk))
        finally:
            if handlers.get(FetchChunk) is own[FetchChunk]:
                del handlers[FetchChunk]

    async def _wanted(self) -> list[Chunk]:
        """Poll the relay until it replies. The driver itself decides when the run is lost."""
        spec, delay = self._spec, MIN_RETRY_DELAY
        while True:
            poll = AwaitWantedChunks(spec.name, [*self._uploading], self._uploaded)
            try:
                reply = await self._pool.request(
                    self._relay(), poll, timeout=spec.timeout, attempt=spec.attempt
                )
            except ParamserverError:
                await asyncio.sleep(delay)
                delay = min(2 * delay, MAX_RETRY_DELAY)
            else:
                return [chunk for chunk in reply.chunks if chunk not in self._uploading]

    async def _upload(self, chunk: Chunk) -> None:
        """Upload a chunk once; after a failure the relay still lists it as wanted."""
        spec = self._spec
        async with self._uploads:
            try:
                size, body = await self._read(chunk)
                upload = UploadChunk(spec.name, chunk, size)
            except BlobUnavailable as error:
                text = str(error)[:MAX_ERROR_CHARS].encode(errors="replace").decode()
                upload, body = UploadChunk(spec.name, chunk, 0, text), b""
            try:
                await self._pool.request(
                    self._relay(),
                    upload,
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
            self._uploaded += size

    async def _read(self, chunk: Chunk) -> tuple[int, bytes]:
        async with self._reads:
            return await asyncio.get_running_loop().run_in_executor(None, self._read_file, chunk)

    def _read_file(self, chunk: Chunk) -> tuple[int, bytes]:
        """Return the size of a blob and the bytes of one chunk. Blocks."""
        what = f"blob {chunk.digest:.12} of run {self._spec.name}"
        try:
            path = self._blobs.get(chunk.digest)
            if path is None:
                raise BlobUnavailable(f"the driver has no {what}")
            with path.open("rb", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                body = os.pread(file.fileno(), chunk.length, chunk.offset)
        except BlobUnavailable:
            raise
        except (OSError, ParamserverError) as error:
            raise BlobUnavailable(f"the driver cannot read {what}: {error}") from error
        if size > MAX_BLOB_SIZE:
            raise BlobUnavailable(f"{what} has {size:,} bytes; the limit is {MAX_BLOB_SIZE:,}")
        if len(body) != chunk.length:
            raise BlobUnavailable(f"{what} has only {size:,} bytes")
        return size, body
