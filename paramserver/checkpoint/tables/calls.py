"""Runs a shard's blocking calls to its storage on a few threads."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from paramserver.checkpoint.storage.directory import Directory
from paramserver.checkpoint.tables.log import TableLog
from paramserver.cluster import TableStorage
from paramserver.errors import OutOfMemory, StorageFailed

T = TypeVar("T")

THREADS = 4
"""The number of slices that a shard reads or writes at a time."""
NICENESS = 10
"""Lowers the threads' priority, so that pushes come first while all cores are busy."""


class StorageCalls:
    """Bounds the number and the duration of calls to a storage.

    The threads are its own, so that a file system that hangs blocks nothing but checkpoints.

    Args:
        storage: The cluster's storage.
        timeout: Seconds that one call, such as writing one slice, may take.
    """

    def __init__(self, storage: Directory, timeout: float) -> None:
        self.storage = storage
        self._timeout = timeout
        self._threads = ThreadPoolExecutor(THREADS, "storage", _lower_priority)
        self._slots = asyncio.Semaphore(THREADS)

    def log(self, stored: TableStorage) -> TableLog:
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
        return TableLog(self.storage, stored.folder)

    async def run(self, call: Callable[..., T], *arguments: object) -> T:
        """Return the result of a blocking call.

        Raises:
            StorageFailed: The storage is full or unreachable, or did not respond in time.
            OutOfMemory: A slice does not fit in memory.
        """
        loop, location = asyncio.get_running_loop(), self.storage.location
        try:
            async with self._slots, asyncio.timeout(self._timeout):
                return await loop.run_in_executor(self._threads, call, *arguments)
        except TimeoutError:
            raise StorageFailed(f"{location} did not respond for {self._timeout:g} s") from None
        except MemoryError:
            raise OutOfMemory(f"out of memory while using {location}: add a shard") from None

    def close(self) -> None:
        """Let the threads exit once their calls return."""
        self._threads.shutdown(wait=False, cancel_futures=True)


def _lower_priority() -> None:
    if sys.platform == "linux":  # elsewhere, a priority belongs to the whole process
        thread = threading.get_native_id()
        with contextlib.suppress(OSError):
            os.setpriority(
                os.PRIO_PROCESS, thread, os.getpriority(os.PRIO_PROCESS, thread) + NICENESS
            )
