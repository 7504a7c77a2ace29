"""Downloads a run's data files (blobs) from the driver to a worker in chunks, and verifies them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
from collections.abc import Callable
from dataclasses import dataclass

from paramserver.base import (
    MAX_FAILED_TRANSFERS,
    POLL_INTERVAL,
    PROBE_TIMEOUT,
    Backoff,
    PauseAwareClock,
    content_hash,
    gather_or_cancel,
)
from paramserver.config import TableRunSpec
from paramserver.errors import BlobUnavailable, ParamserverError, TryAgain, Unsupported
from paramserver.rpc import ConnectionPool, is_local
from paramserver.training.blobs.messages import (
    CHUNK_SIZE,
    Chunk,
    ChunkPending,
    ChunkReply,
    FetchChunk,
)

log = logging.getLogger(__name__)

MAX_DOWNLOADS = 2
"""The most blobs that are downloaded, and so held in memory, at the same time."""
MAX_REQUESTS = 4
"""The most chunks that are in flight, which is enough to overlap reading, relaying and sending."""


@dataclass(eq=False, repr=False)
class BlobClient:
    """Downloads the blobs of one attempt of a run; implements `BlobFetcher` of the task protocol.

    Create it on the event loop, and `close` it there.

    Args:
        spec: The run.
        pool: Connections reserved for blobs, so that no heartbeat or push queues behind a chunk.
        driver: Returns the address of the run's driver, or None if it is not a member.
        relay: Returns the address of the run's scheduler.

    Attributes:
        transferred: A byte count that grows while downloads make progress.
    """

    spec: TableRunSpec
    pool: ConnectionPool
    driver: Callable[[], str | None]
    relay: Callable[[], str]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = PauseAwareClock(self._loop.time(), 2 * self.spec.timeout)
        self._downloads = asyncio.Semaphore(MAX_DOWNLOADS)
        self._requests = asyncio.Semaphore(MAX_REQUESTS)
        self._tasks: dict[asyncio.Task[bytearray], None] = {}
        self._direct = True
        self._driver_progress = 0
        self._closed = False
        self.transferred = 0

    def fetch(self, digest: str) -> bytearray:
        """Download the data file whose content hash is ``digest``, blocking until it has arrived.

        This method must not be called on the event loop's thread.
        """
        result: concurrent.futures.Future[bytearray] = concurrent.futures.Future()

        def finish(task: asyncio.Task[bytearray]) -> None:
            if task.cancelled():
                result.set_exception(self._ended())
            elif (error := task.exception()) is not None:
                result.set_exception(error)
            else:
                result.set_result(task.result())

        if not self._closed:
            self._loop.call_soon_threadsafe(lambda: self.start(digest).add_done_callback(finish))
        while not self._closed:  # the loop may stop without running another callback
            if concurrent.futures.wait((result,), POLL_INTERVAL).done:
                return result.result()
        raise self._ended()

    def record_progress(self, size: int) -> None:
        """Count bytes as progress; may be called from any thread."""
        self.transferred += size

    def start(self, digest: str) -> asyncio.Task[bytearray]:
        """Start downloading the data file with the hash ``digest``, in a task that `close` cancels."""
        task = self._loop.create_task(self._download(digest))
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if self._closed:
            task.cancel()
        return task

    async def close(self) -> None:
        """Fail all current and future downloads, and wait until they have ended."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _ended(self) -> TryAgain:
        return TryAgain(f"this worker left run {self.spec.name} while it was fetching its data")

    async def _download(self, digest: str) -> bytearray:
        async with self._downloads:
            # The message's schema has checked the size.
            blob = bytearray(await self._fetch_chunk(digest, 0, memoryview(bytearray())))
            view = memoryview(blob)
            if blob:
                await gather_or_cancel(
                    self._fetch_chunk(digest, start, view[start : start + CHUNK_SIZE])
                    for start in range(0, len(blob), CHUNK_SIZE)
                )
            actual = await self._loop.run_in_executor(None, content_hash, blob)
        if actual != digest:
            raise BlobUnavailable(
                f"the driver's copy of blob {digest:.12} of run {self.spec.name} is damaged"
            )
        log.debug("fetched blob %.12s (%d bytes) from the driver", digest, len(blob))
        return blob

    async def _fetch_chunk(self, digest: str, offset: int, into: memoryview) -> int:
        """Fill ``into``, retrying while there is progress; return the size of the whole blob."""
        spec, chunk = self.spec, Chunk(digest, offset, len(into))
        failures, backoff = 0, Backoff()

        def on_progress(size: int) -> None:
            if failures < MAX_FAILED_TRANSFERS:
                self.record_progress(size)

        async with self._requests:
            seen, since = self.transferred, self._now()
            while True:
                try:
                    reply = await self._request(chunk, into, on_progress)
                except BlobUnavailable:
                    raise
                except ParamserverError as error:
                    reason, failures = str(error), failures + 1
                    await backoff.sleep()
                else:
                    if isinstance(reply, ChunkReply):
                        self.record_progress(len(into) or 1)
                        return reply.size
                    reason = "it does not respond"
                    self.record_progress(abs(reply.progress - self._driver_progress))
                    self._driver_progress = reply.progress
                now = self._now()
                if self.transferred != seen:
                    seen, since = self.transferred, now
                if now - since > spec.recovery_timeout:
                    raise TryAgain(
                        f"no data from the driver of run {spec.name} for "
                        f"{spec.recovery_timeout:g} s (cluster.recovery_timeout): {reason}"
                    )

    async def _request(
        self, chunk: Chunk, into: memoryview, on_progress: Callable[[int], None]
    ) -> ChunkReply | ChunkPending:
        """Request one chunk of a data file from the driver.

        If the driver has proved unreachable, the request goes to the scheduler's peer, which relays it.
        """
        spec = self.spec
        address = self.driver() if self._direct else None
        if address is not None:
            try:
                await self.pool.connection(
                    address, min(PROBE_TIMEOUT, spec.timeout), bulk=bool(into)
                )
            except ParamserverError as error:
                if self._direct:
                    # A driver listens on loopback by default, which is not a fault.
                    why = "the driver has no open port" if is_local(address) else error
                    log.info("fetching data through the scheduler's peer: %s", why)
                self._direct, address = False, None
        try:
            return await self.pool.request(
                address or self.relay(),
                FetchChunk(spec.name, chunk),
                timeout=spec.timeout,
                into=[into] if into else None,
                attempt=spec.attempt,
                on_progress=on_progress,
            )
        except Unsupported:  # a loopback address may belong to another peer on this machine
            self._direct = False
            raise

    def _now(self) -> float:
        return self._clock.read(self._loop.time())
