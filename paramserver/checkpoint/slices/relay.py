"""Passes the files of slices through a run's driver, for shards that cannot reach its directory.

Every connection goes from the driver to a shard, because a driver may be behind a firewall. The shard
therefore cannot send a request of its own. It lists the files that it wants to write or read in its
replies to the driver's long poll, and the driver then moves each of them with a `RelayFile` request.
The driver has only a few files in memory at a time, however large the table is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

from paramserver.base import LONG_POLL_FRACTION, Notifier, RootCauseTaskGroup
from paramserver.checkpoint.messages import (
    PendingFile,
    RelayFile,
    SliceFile,
    StoredSlice,
    TransferStatus,
)
from paramserver.checkpoint.storage.directory import Content
from paramserver.errors import NotReady
from paramserver.rpc import Done, Request, Response, collect_handlers, handles

SESSION_TIMEOUTS = 3
"""The multiple of ``cluster.timeout`` after which a shard gives up on a requester that is silent."""


@dataclass(slots=True)
class _Waiting:
    """A file that waits for the driver, which last asked for it at the event loop time ``seen``."""

    file: PendingFile
    pieces: Sequence[Content]
    moved: asyncio.Future[bytes]
    seen: float


class FileRelay:
    """Holds the checkpoint files that a shard is waiting for the run's driver to write or read.

    A shard that cannot reach the run's directory relays its checkpoint files through the driver. A file
    is *pending* from when the shard asks for it to be relayed until the driver sends a `RelayFile`
    request for it. Each slice has at most one pending file per transfer.

    A transfer is the writing or loading of one checkpoint. It is identified by the table's name and an
    ID that the driver chooses.

    Args:
        timeout: ``cluster.timeout`` in seconds.

    Attributes:
        changes: Notified when a file becomes pending. The owner must also notify it when a transfer
            ends.
    """

    def __init__(self, timeout: float) -> None:
        self.handlers = collect_handlers(self)
        self.changes = Notifier()
        self._timeout = timeout
        self._waiting: dict[tuple[str, str, int], _Waiting] = {}

    async def poll(
        self,
        transfer: tuple[str, str],
        slices: Iterable[int],
        known: Collection[PendingFile],
        has_ended: Callable[[], bool],
    ) -> list[PendingFile]:
        """Serve the driver's long poll: return the files of ``slices`` that it has yet to relay.

        The call waits for a pending file that is not among those ``known`` to the driver. The wait also
        ends when ``has_ended()`` is True, and when the long poll times out.
        """
        keys = [(*transfer, index) for index in slices]
        now = asyncio.get_running_loop().time

        def new_files() -> list[PendingFile]:
            waiting = [self._waiting[key] for key in keys if key in self._waiting]
            for one in waiting:
                one.seen = now()
            return [one.file for one in waiting if one.file not in known]

        wait = LONG_POLL_FRACTION * self._timeout
        await self.changes.until(lambda: has_ended() or bool(new_files()), wait)
        return new_files()

    async def exchange(
        self, transfer: tuple[str, str], index: int, number: int, pieces: Sequence[Content]
    ) -> bytes:
        """Wait until the driver has written or read one checkpoint file for this shard.

        To write a file, pass its content as ``pieces``. To read a file, pass no pieces, and the result
        is its content.

        Raises:
            NotReady: The driver has stopped polling.
        """
        loop = asyncio.get_running_loop()
        key = (*transfer, index)
        file = PendingFile(index, number, sum(map(len, pieces)))
        waiting = self._waiting[key] = _Waiting(file, pieces, loop.create_future(), loop.time())
        self.changes.notify()
        try:
            while not (await asyncio.wait([waiting.moved], timeout=self._timeout))[0]:
                is_taken = self._waiting.get(key) is not waiting  # the transport bounds the sending
                if not is_taken and loop.time() - waiting.seen > SESSION_TIMEOUTS * self._timeout:
                    raise NotReady(f"the driver has stopped moving the files of {transfer[0]!r}")
            return waiting.moved.result()
        finally:
            if self._waiting.get(key) is waiting:
                del self._waiting[key]

    @handles(RelayFile)
    def _move(self, request: Request[RelayFile]) -> Response:
        message = request.message
        key = message.table, message.checkpoint, message.file.slice
        waiting = self._waiting.get(key)
        if waiting is None or waiting.file != message.file:
            raise NotReady(f"the transfer of table {message.table!r} was canceled: retry")
        del self._waiting[key]
        content = bytes(request.body)
        # The writer waits until the pieces are sent, which bounds the files that are in memory.
        return Response(Done(), waiting.pieces, lambda: waiting.moved.set_result(content))


@dataclass(frozen=True, slots=True)
class RelayedFiles:
    """The `SliceFiles` of a ``transfer`` that the run's driver reads and writes for this shard."""

    relay: FileRelay
    transfer: tuple[str, str]

    async def write(self, index: int, number: int, pieces: Sequence[Content]) -> None:
        """See `SliceFiles.write`."""
        await self.relay.exchange(self.transfer, index, number, pieces)

    async def read(self, index: int, number: int, file: SliceFile) -> bytes:
        """See `SliceFiles.read`. The driver has verified the content."""
        return await self.relay.exchange(self.transfer, index, number, ())


async def follow_transfer(
    poll: Callable[[list[PendingFile]], Awaitable[TransferStatus]],
    move: Callable[[PendingFile], Awaitable[None]],
) -> list[StoredSlice]:
    """Poll a primary until it has written or loaded its slices, and move the files that it asks for.

    Polling continues while files are being moved, so a slow directory does not look like a dead driver.

    Args:
        poll: Sends the primary one long poll, given the files that the driver is already relaying.
        move: Reads or writes one file for the primary.

    Returns:
        The slices that the primary has written.
    """
    moving: dict[PendingFile, None] = {}

    async def move_one(file: PendingFile) -> None:
        await move(file)
        del moving[file]

    async with RootCauseTaskGroup() as group:
        status = await poll([*moving])
        while status.written is None:
            for file in status.pending:
                moving[file] = None
                group.create_task(move_one(file))
            status = await poll([*moving])
    return status.written
