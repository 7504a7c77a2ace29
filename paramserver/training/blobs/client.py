"""Downloads a run's data files (blobs) from the driver to a worker in chunks, and verifies them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from paramserver.base import POLL_INTERVAL, PROBE_TIMEOUT
from paramserver.config import TableRunSpec
from paramserver.errors import BlobUnavailable, ParamserverError, TryAgain, Unsupported
from paramserver.files import FileClient, RangedTransfer, RoutedRequest
from paramserver.files.messages import (
    BlobRange,
    BlobReply,
    Chunks,
    FileRequest,
    split_blob,
    verify_blob,
)
from paramserver.rpc import ConnectionPool, is_local
from paramserver.training.blobs.messages import (
    DRIVER_STORE,
    MAX_BLOB_SIZE,
    RELAY_STORE,
    SIZE_PREFIX,
)

log = logging.getLogger(__name__)

MAX_DOWNLOADS = 2
"""The most blobs that are downloaded, and so held in memory, at the same time."""


@dataclass(eq=False, repr=False)
class BlobClient:
    """Downloads the blobs of one attempt of a run; implements `BlobFetcher` of the task protocol.

    Create it on the event loop, and `close` it there.

    Args:
        spec: The run.
        pool: Connections reserved for blobs, so that no heartbeat or push queues behind a chunk.
        driver: Returns the address of the run's driver, or None if it is not a member.
        relay: Returns the address of the run's scheduler.
    """

    spec: TableRunSpec
    pool: ConnectionPool
    driver: Callable[[], str | None]
    relay: Callable[[], str]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._downloads = asyncio.Semaphore(MAX_DOWNLOADS)
        self._transfer = RangedTransfer(
            timeout=self.spec.timeout,
            patience=self.spec.recovery_timeout,
            is_transient=lambda error: not isinstance(error, BlobUnavailable),
            stalled=partial(_stalled, self.spec),
        )
        self._files = FileClient(self._send, f"{DRIVER_STORE}/{self.spec.name}", self._transfer)
        self._tasks: dict[asyncio.Task[bytearray], None] = {}
        self._direct = True
        self._closed = False

    @property
    def transferred(self) -> int:
        """A count that grows while downloads make progress."""
        return self._transfer.progress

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
        self._transfer.record_progress(size)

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
        async def keep(chunks: Chunks) -> None:
            for chunk, content in chunks:
                start = chunk.offset - SIZE_PREFIX.size
                memoryview(blob)[start : start + chunk.length] = content

        async with self._downloads:
            prefix = await self._files.read(BlobRange(digest, 0, SIZE_PREFIX.size))
            (size,) = SIZE_PREFIX.unpack(prefix)
            if size > MAX_BLOB_SIZE:
                raise BlobUnavailable(f"blob {digest:.12} has over {MAX_BLOB_SIZE:,} bytes")
            blob = bytearray(size)
            await self._files.download(split_blob(digest, size, start=SIZE_PREFIX.size), keep)
            await self._loop.run_in_executor(None, verify_blob, digest, blob)
        log.debug("fetched blob %.12s (%d bytes) from the driver", digest, len(blob))
        return blob

    async def _send(self, request: RoutedRequest[BlobReply]) -> BlobReply:
        """Send a request to the driver once.

        If the driver has proved unreachable, the request goes to the scheduler's peer, which relays it.
        """
        spec = self.spec
        address = self.driver() if self._direct else None
        if address is not None:
            try:
                await self.pool.connection(address, min(PROBE_TIMEOUT, spec.timeout), bulk=True)
            except ParamserverError as error:
                if self._direct:
                    # A driver listens on loopback by default, which is not a fault.
                    why = "the driver has no open port" if is_local(address) else error
                    log.info("fetching data through the scheduler's peer: %s", why)
                self._direct = False
                address = None
        if address is None:
            address = self.relay()
            assert isinstance(request.message, FileRequest)
            message = replace(request.message, scope=f"{RELAY_STORE}/{spec.name}/{spec.attempt}")
            request = replace(request, message=message)
        try:
            return await request.send(self.pool, address, spec.timeout)
        except Unsupported:  # a loopback address may belong to another peer on this machine
            self._direct = False
            raise


def _stalled(spec: TableRunSpec, reason: str) -> TryAgain:
    return TryAgain(
        f"no data from the driver of run {spec.name} for {spec.recovery_timeout:g} s "
        f"(cluster.recovery_timeout): {reason}"
    )
