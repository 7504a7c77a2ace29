"""A copy of a script's state file, which a worker or the driver serves even while it is arriving."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator
from pathlib import Path

from xxhash import xxh3_64_intdigest

from nodes.frameworks.messages import StateRange
from paramserver.base import Notifier
from paramserver.errors import BadMessage, BlobUnavailable, StorageFailed
from paramserver.rpc import Response

RANGE_BYTES = 1 << 20
"""The most bytes of a state in one message. Each worker that passes a state on lags by one range."""


@contextlib.contextmanager
def storing_state(folder: Path, advice: str = "") -> Iterator[None]:
    """Raise `StorageFailed` for an `OSError` in the block, which uses state files in ``folder``."""
    try:
        yield
    except OSError as error:
        reason = error.strerror or error
        raise StorageFailed(
            f"cannot keep the script's state in {folder}: {reason}{advice}"
        ) from None


class StateFile:
    """A local file with a state of ``size`` bytes, which is read and written in numbered ranges.

    A range never changes once it has arrived, so a complete file may have hard links. The file is
    opened for each access, because a process that the script forks would inherit an open descriptor,
    and with it keep the disk space.

    Args:
        path: The file. It is created unless it ``is_complete``.
        size: The size of the whole state in bytes.
        is_complete: True if the file has the whole state already.

    Attributes:
        ranges: The numbers of all ranges.
        progress: A count that changes while the transfer of this file makes progress.

    Raises:
        OSError: The file cannot be created.
    """

    def __init__(self, path: Path, size: int, *, is_complete: bool) -> None:
        self.path = path
        self.ranges = range(math.ceil(size / RANGE_BYTES))
        self.progress = 0
        self._size = size
        self._arrived = set(self.ranges if is_complete else ())
        self._is_deleted = False
        self._changes = Notifier()
        if not is_complete:
            path.touch(exist_ok=False)

    @property
    def is_complete(self) -> bool:
        """True if all ranges have arrived."""
        return len(self._arrived) == len(self.ranges)

    def length(self, index: int) -> int:
        """Return the size of a range in bytes, or raise `BadMessage` if there is no such range."""
        if index not in self.ranges:
            raise BadMessage(f"a state of {self._size:,} bytes has no range {index}")
        return min(RANGE_BYTES, self._size - index * RANGE_BYTES)

    def record_progress(self, amount: int) -> None:
        """Add to ``progress``, which tells those who wait for a range that it is on its way."""
        self.progress += amount

    async def write(self, index: int, content: bytes | bytearray, checksum: int) -> None:
        """Store a range, unless it has arrived before.

        Raises:
            BadMessage: The content does not have the range's size, or the XXH3 hash ``checksum``.
            OSError: The disk is full, or the file was deleted.
        """
        if len(content) != self.length(index) or xxh3_64_intdigest(content) != checksum:
            raise BadMessage("a part of the script's state was damaged on its way")

        def write() -> None:
            with self.path.open("r+b") as file:
                file.seek(index * RANGE_BYTES)
                file.write(content)

        if index not in self._arrived:
            await asyncio.to_thread(write)
            self._arrived.add(index)
            self._changes.notify()

    async def read(self, index: int) -> tuple[bytes, int]:
        """Return a range that has arrived, and its checksum.

        Raises:
            BlobUnavailable: The file was deleted, or cannot be read.
        """
        length = self.length(index)

        def read() -> bytes:
            with self.path.open("rb") as file:
                file.seek(index * RANGE_BYTES)
                return file.read(length)

        try:
            content = await asyncio.to_thread(read)
        except OSError as error:
            raise BlobUnavailable(f"cannot read the script's state: {error}") from None
        if len(content) != length:
            raise BlobUnavailable(f"the script's state in {self.path} was truncated")
        return content, xxh3_64_intdigest(content)

    async def respond(self, index: int, wait: float) -> Response:
        """Answer a `ReadState` request, after at most ``wait`` seconds; raises like `read`."""
        if not await self._changes.until(lambda: index in self._arrived or self._is_deleted, wait):
            return Response(StateRange(is_pending=True, progress=self.progress))
        if self._is_deleted:
            raise BlobUnavailable("this copy of the script's state has been deleted")
        content, checksum = await self.read(index)
        return Response(StateRange(checksum=checksum), [content])

    def delete(self) -> None:
        """Delete the file, and fail the requests that wait for it."""
        self._is_deleted = True
        self._changes.notify()
        with contextlib.suppress(OSError):
            self.path.unlink()
