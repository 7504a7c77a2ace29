"""Delivers small blobs of known sizes, many in one request, to a worker that reaches its driver.

This needs no scheduler, so it also works before a run has been submitted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

from paramserver.base import content_hash, gather_or_cancel
from paramserver.errors import BadMessage, BlobUnavailable
from paramserver.rpc import Request, Response, handles
from paramserver.training.blobs.messages import (
    MAX_BATCH_BLOBS,
    MAX_BATCH_SIZE,
    Blob,
    ChunkReply,
    FetchBatch,
)
from paramserver.training.blobs.server import MAX_READS
from paramserver.training.transfer import MAX_REQUESTS


def _batches(sizes: Mapping[str, int]) -> Iterator[list[Blob]]:
    batch: list[Blob] = []
    total = 0
    for digest, size in sizes.items():
        if total + size > MAX_BATCH_SIZE or len(batch) == MAX_BATCH_BLOBS:
            yield batch
            batch = []
            total = 0
        batch.append(Blob(digest, size))
        total += size
    if batch:
        yield batch


async def transfer_in_batches(
    sizes: Mapping[str, int], transfer: Callable[[list[Blob]], Awaitable[None]]
) -> None:
    """Group blobs into batches, and call ``transfer`` for each, `MAX_REQUESTS` at a time.

    Args:
        sizes: The bytes of each blob, by digest; at most `MAX_BATCH_SIZE`.
        transfer: Sends or fetches one batch.
    """
    batches = _batches(sizes)

    async def work() -> None:
        for batch in batches:
            await transfer(batch)

    await gather_or_cancel(work() for _ in range(MAX_REQUESTS))


def split_batch(blobs: Sequence[Blob], body: memoryview) -> Iterator[memoryview]:
    """Yield the blobs in a batch's body, or raise `BlobUnavailable` if one has the wrong hash."""
    for digest, size in blobs:
        content = body[:size]
        body = body[size:]
        if content_hash(content) != digest:
            raise BlobUnavailable(f"blob {digest:.12} was damaged on its way")
        yield content


class BatchServer:
    """Answers `FetchBatch` requests, each of which downloads several small blobs from the driver.

    Args:
        read: Returns the run's blob with a digest, or raises `BlobUnavailable`. It may block.
    """

    def __init__(self, read: Callable[[str], bytes]) -> None:
        self._read = read
        self._reads = asyncio.Semaphore(MAX_READS)

    @handles(FetchBatch)
    async def _fetch(self, request: Request[FetchBatch]) -> Response:
        blobs = request.message.blobs
        if sum(blob.size for blob in blobs) > MAX_BATCH_SIZE:
            raise BadMessage(f"a batch of blobs may have at most {MAX_BATCH_SIZE:,} bytes")

        def read() -> bytes:
            return b"".join(self._read(digest)[:size] for digest, size in blobs)

        async with self._reads:
            body = await asyncio.to_thread(read)
        return Response(ChunkReply(len(body)), [body] if body else ())
