"""Reads and writes the blobs of another peer, in batches and with several requests in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from paramserver.files.messages import (
    MAX_BODY_SIZE,
    BlobRange,
    BlobReply,
    Chunks,
    FindMissingBlobs,
    ReadBlobs,
    batches,
    body_size,
    split_body,
    verify_blob,
    whole_blobs,
    write_request,
)
from paramserver.files.transfer import OnProgress, Pending, RangedTransfer
from paramserver.rpc import ConnectionPool, RequestMessage


@dataclass(frozen=True)
class RoutedRequest[A]:
    """One try of a request, whose server a `Route` has yet to choose.

    Attributes:
        message: The request's message.
        on_progress: Receives the number of bytes that have moved.
        body: The request's body, if it has one.
        into: Receives the reply's body, if it has one.
    """

    message: RequestMessage[A]
    on_progress: OnProgress
    body: bytes = b""
    into: memoryview | None = None

    async def send(self, pool: ConnectionPool, address: str, timeout: float) -> A:
        """Send the request to ``address``, and return or raise like `ConnectionPool.request`."""
        body = [self.body] if self.body else ()
        into = [self.into] if self.into else None
        return await pool.request(
            address, self.message, body, timeout=timeout, into=into, on_progress=self.on_progress
        )


type Route[A] = Callable[[RoutedRequest[A]], Awaitable[A]]
"""Chooses a server, and sends it a request once."""


@dataclass(frozen=True)
class FileClient:
    """The client of one scope of a `FileServer`. Its methods raise like `RangedTransfer.request`.

    A checksum protects every range on its way. `fetch` also verifies the digests, and raises
    `BlobUnavailable` if the server's copy is damaged.

    Attributes:
        route: Sends the requests.
        scope: The store, and the path within it.
        transfer: Repeats the requests that fail, and counts their progress.
    """

    route: Route[BlobReply]
    scope: str
    transfer: RangedTransfer

    async def read(self, wanted: BlobRange, *, is_urgent: bool = False) -> memoryview:
        """Return one range. An urgent one overtakes all other transfers, so it should be short."""
        request = ReadBlobs(self.scope, [wanted], is_urgent)
        chunks: Chunks = await self.transfer.request(partial(self._read_once, request))
        return chunks[0][1]

    async def _read_once(self, request: ReadBlobs, on_progress: OnProgress) -> Chunks | Pending:
        body = memoryview(bytearray(body_size(request.ranges)))
        reply = await self.route(RoutedRequest(request, on_progress, into=body))
        if reply.pending is not None:
            return Pending(reply.pending)
        return split_body(request.ranges, body, reply.checksum)

    async def download(
        self, ranges: Iterable[BlobRange], keep: Callable[[Chunks], Awaitable[object]]
    ) -> None:
        """Read ranges, and pass each batch of them to ``keep``, in any order."""

        async def move(batch: list[BlobRange], on_progress: OnProgress) -> Pending | None:
            chunks = await self._read_once(ReadBlobs(self.scope, batch), on_progress)
            if isinstance(chunks, Pending):
                return chunks
            await keep(chunks)
            return None

        await self.transfer.move(batches(ranges), move)

    async def fetch(self, sizes: Mapping[str, int], keep: Callable[[memoryview], object]) -> None:
        """Read whole blobs, given their sizes by digest, and pass each to ``keep`` on a thread."""

        def verify_and_keep(chunks: Chunks) -> None:
            for blob, content in chunks:
                verify_blob(blob.digest, content)
                keep(content)

        await self.download(
            whole_blobs(sizes), lambda chunks: asyncio.to_thread(verify_and_keep, chunks)
        )

    async def upload(self, ranges: Iterable[BlobRange], read: Callable[[BlobRange], bytes]) -> None:
        """Write ranges, whose content ``read`` returns on another thread."""

        async def move(batch: list[BlobRange], on_progress: OnProgress) -> None:
            body = await asyncio.to_thread(lambda: b"".join(map(read, batch)))
            request = write_request(self.scope, batch, body)
            await self.route(RoutedRequest(request, on_progress, body))

        await self.transfer.move(batches(ranges), move)

    async def find_missing(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return those of the blobs, given as sizes by digest, that the server lacks."""
        missing: set[str] = set()

        async def ask(batch: list[BlobRange], on_progress: OnProgress) -> None:
            request = FindMissingBlobs(self.scope, batch)
            reply = await self.route(RoutedRequest(request, on_progress))
            missing.update(reply.missing)

        # The bytes are limited too, because a store may verify the blobs that it has.
        await self.transfer.move(batches(whole_blobs(sizes), MAX_BODY_SIZE), ask)
        return {digest: size for digest, size in sizes.items() if digest in missing}
