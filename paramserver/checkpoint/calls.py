"""Runs the blocking calls of checkpoints on a few threads, for a shard or for a driver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from paramserver.checkpoint.log import CheckpointLog
from paramserver.checkpoint.messages import StoragePath
from paramserver.checkpoint.storage.directory import Directory
from paramserver.checkpoint.tables.catalog import table_log
from paramserver.cluster import TableStorage
from paramserver.errors import BadMessage, OutOfMemory, StorageFailed
from paramserver.operating_system import lower_thread_priority

THREADS = 4
"""The number of slices that a shard reads or writes at a time."""
MIN_BYTES_PER_SECOND = 100_000
"""A call that transfers a file may take as long as the file needs at this rate, plus its timeout."""
NICENESS = 10
"""Lowers the threads' priority, so that pushes come first while all cores are busy."""


class StorageCalls:
    """Bounds the number and the duration of calls to a storage.

    The calls run on dedicated threads, so a file system that hangs blocks only checkpoints.

    Args:
        storage: The cluster's storage; None in a driver, and in a shard that has none.
        timeout: Seconds that one call, such as writing one slice, may take.
    """

    def __init__(self, storage: Directory | None, timeout: float) -> None:
        self._storage = storage
        self._timeout = timeout
        self._threads = ThreadPoolExecutor(THREADS, "storage", lower_thread_priority, (NICENESS,))
        self._slots = asyncio.Semaphore(THREADS)
        self._is_closed = False

    @property
    def storage(self) -> Directory:
        """The cluster's storage. Raises `StorageFailed` if this peer has none."""
        if self._storage is None:
            raise StorageFailed("this shard has no cluster.storage: set it on all shards")
        return self._storage

    @storage.setter
    def storage(self, storage: Directory) -> None:
        self._storage = storage

    def run_log(self, path: StoragePath | None) -> CheckpointLog | None:
        """Return the log of a run's checkpoints, or None if it is not in this shard's storage."""
        if path is None or self._storage is None or path.identity != self._storage.identity:
            return None
        if {"", ".", ".."} & set(path.prefix.split("/")):
            raise BadMessage(f"{path.prefix!r:.100} is not a folder in the storage")
        return CheckpointLog(self._storage.root.sub(path.prefix))

    def log(self, stored: TableStorage) -> CheckpointLog:
        """Return the log of a table's checkpoints.

        Raises:
            StorageFailed: The table belongs to another storage than this shard's.
        """
        if stored.identity != self.storage.identity:
            raise StorageFailed(
                f"the table is in storage {stored.identity}, but {self.storage.root.location} is "
                f"storage {self.storage.identity}: cluster.storage must be the same folder or "
                "bucket on all shards"
            )
        return table_log(self.storage, stored.folder)

    async def run[T](self, call: Callable[..., T], *arguments: object, size: int = 0) -> T:
        """Run a blocking storage call on a thread, with a timeout, and return its result.

        ``size`` is the number of bytes that the call transfers, which lengthens the timeout.

        Raises:
            StorageFailed: The storage is full, unreachable or closed, or did not respond in time.
            OutOfMemory: A slice does not fit in memory.
        """
        loop = asyncio.get_running_loop()
        timeout = self._timeout + size // MIN_BYTES_PER_SECOND
        location = self._storage.location if self._storage else "the directory of the checkpoints"
        try:
            async with self._slots, asyncio.timeout(timeout):
                if self._is_closed:
                    raise StorageFailed(f"the process that serves {location} is shutting down")
                return await loop.run_in_executor(self._threads, call, *arguments)
        except TimeoutError:
            raise StorageFailed(f"{location} did not respond for {timeout:g} s") from None
        except MemoryError:
            raise OutOfMemory(f"out of memory while using {location}: add a shard") from None

    def close(self) -> None:
        """Shut down the storage threads.

        Each exits once its current call has returned. A server may still be answering requests, so
        later calls fail with an error that makes a client try again, or try another server.
        """
        self._is_closed = True
        self._threads.shutdown(wait=False)
