"""A copy of a script's state file, which a worker or the driver serves even while it is arriving."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from paramserver.base import Notifier
from paramserver.errors import BadMessage, BlobUnavailable, StorageFailed
from paramserver.files import Pending
from paramserver.files.messages import UNHASHED, BlobRange, Chunks, split_blob

STATE_STORE = "state"
"""The store of the states in the file service. The path of a scope is a state's name.

A state is not hashed, because the whole run would wait for that whenever a worker joins.
"""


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
    """A local file with a state of ``size`` bytes, which is read and written in fixed ranges.

    A range never changes once it has arrived, so a complete file may have hard links. The file is
    opened for each access, because a process that the script forks would inherit an open descriptor,
    and with it keep the disk space.

    Args:
        path: The file. It is created unless it ``is_complete``.
        size: The size of the whole state in bytes.
        is_complete: True if the file has the whole state already.

    Attributes:
        ranges: All ranges, in order.
        progress: A count that changes while the transfer of this file makes progress.

    Raises:
        OSError: The file cannot be created.
    """

    def __init__(self, path: Path, size: int, *, is_complete: bool) -> None:
        self.path = path
        self.ranges = dict.fromkeys(split_blob(UNHASHED, size)).keys()
        self.progress = 0
        self._missing = set(() if is_complete else self.ranges)
        self._is_deleted = False
        self._changes = Notifier()
        if not is_complete:
            path.touch(exist_ok=False)

    @property
    def is_complete(self) -> bool:
        """True if all ranges have arrived."""
        return not self._missing

    def record_progress(self, amount: int) -> None:
        """Add to ``progress``, which tells those who wait for a range that it is on its way."""
        self.progress += amount

    async def write(self, chunks: Chunks) -> None:
        """Store the ranges that are still missing, or raise `OSError`."""

        def write(offset: int, content: memoryview) -> None:
            with self.path.open("r+b") as file:
                file.seek(offset)
                file.write(content)

        for one, content in chunks:
            if one in self._missing:
                await asyncio.to_thread(write, one.offset, content)
                self._missing.discard(one)
                self._changes.notify()

    def read(self, wanted: BlobRange) -> bytes:
        """Return a range that has arrived. This method blocks.

        Raises:
            BlobUnavailable: The file was deleted, or cannot be read.
        """
        try:
            with self.path.open("rb") as file:
                file.seek(wanted.offset)
                content = file.read(wanted.length)
        except OSError as error:
            raise BlobUnavailable(f"cannot read the script's state: {error}") from None
        if len(content) != wanted.length:
            raise BlobUnavailable(f"the script's state in {self.path} was truncated")
        return content

    async def respond(self, ranges: Sequence[BlobRange], wait: float) -> bytes | Pending:
        """Return ``ranges`` if they arrive within ``wait`` seconds; raises like `read`."""
        if not self.ranges >= set(ranges):
            raise BadMessage("the script's state has no such range")
        await self._changes.until(
            lambda: self._missing.isdisjoint(ranges) or self._is_deleted, wait
        )
        if self._is_deleted:
            raise BlobUnavailable("this copy of the script's state has been deleted")
        if not self._missing.isdisjoint(ranges):
            return Pending(self.progress)
        return await asyncio.to_thread(lambda: b"".join(map(self.read, ranges)))

    def delete(self) -> None:
        """Delete the file, and fail the requests that wait for it."""
        self._is_deleted = True
        self._changes.notify()
        with contextlib.suppress(OSError):
            self.path.unlink()
