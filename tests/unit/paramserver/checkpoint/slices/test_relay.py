"""Files that pass through the driver: few at a time, and with a bounded wait on both sides."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.checkpoint.calls import THREADS
from paramserver.checkpoint.messages import (
    LoadSlices,
    PendingFile,
    RelayFile,
    SliceFile,
    StoredSlice,
    TransferStatus,
    WriteSlices,
)
from paramserver.checkpoint.runs.checkpointer import Checkpointer
from paramserver.checkpoint.runs.snapshots import Snapshot
from paramserver.checkpoint.slices.relay import SESSION_TIMEOUTS, FileRelay
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadMessage, NotReady, StorageFailed
from tests.harness.virtual_time import elapse, takes
from tests.harness.wire import in_virtual_time
from tests.unit.paramserver.checkpoint.runs.test_snapshots import router_of

TIMEOUT = 0.1
TRANSFER = ("t", "c")
TABLE = TableSpec(size=10 * MIN_SLICE_BYTES // 4, min_slice_bytes=MIN_SLICE_BYTES)
RUN = TableRunSpec(name="run", examples=1, table=TABLE)
STORED = [StoredSlice(0, 0, [SliceFile(2, "", 0, 0)] * 2)] * TABLE.slices
FILES = {(i, n): bytes([i, n]) for i in range(TABLE.slices) for n in range(2)}


def move(relay: FileRelay, message: RelayFile, body: bytes = b"") -> bytes:
    """Handle a request as the transport does, and return the body of its reply."""
    response: Any = relay.handlers[RelayFile](SimpleNamespace(message=message, body=body))
    content = b"".join(response.body)
    response.on_sent()
    return content


class Shard:
    """A pool with one shard behind it, which moves two files of every slice at the same time."""

    def __init__(self) -> None:
        self.relay = FileRelay(TIMEOUT)
        self.received = dict[tuple[int, int], bytes]()
        self.tasks: list[asyncio.Task[None]] = []
        self.checkpointer = Checkpointer(RUN, router_of(self, RUN), str, Path())

    async def connection(self, *_: Any, **__: Any) -> Shard:
        return self

    async def request(self, *arguments: Any, into: Any = None, **_: Any) -> object:
        message, *body = arguments[isinstance(arguments[0], str) :]
        if isinstance(message, RelayFile):
            content = move(self.relay, message, b"".join(*body or [[]]))
            if into:
                into[0][:] = content
            return None
        transfer = (message.table, message.checkpoint)
        slices = range(TABLE.slices)
        if not self.tasks:
            self.tasks = [asyncio.create_task(self._exchange(message, index)) for index in slices]
        pending = await self.relay.poll(transfer, slices, message.known, self._has_ended)
        return TransferStatus(STORED if self._has_ended() else None, pending)

    async def _exchange(self, message: LoadSlices | WriteSlices, index: int) -> None:
        for number in range(2):
            pieces = [FILES[index, number]] if isinstance(message, WriteSlices) else []
            transfer = message.table, message.checkpoint
            self.received[index, number] = await self.relay.exchange(
                transfer, index, number, pieces
            )
        self.relay.changes.notify()

    def _has_ended(self) -> bool:
        return len(self.received) == len(FILES)

    def write(self, write: Any) -> Coroutine[Any, Any, object]:
        primaries = self.checkpointer.snapshots._primaries()
        snapshot = Snapshot(primaries, "c", 0, [(0, 0)] * TABLE.slices)
        return self.checkpointer._write(snapshot, "folder", None, write)


class SlowDirectory:
    """Takes longer for each file than a shard waits for a silent driver."""

    def __init__(self) -> None:
        self.files: dict[tuple[int, int], bytes] = {}
        self.in_flight = self.most_in_flight = 0

    async def _transfer(self) -> None:
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        await elapse(2 * SESSION_TIMEOUTS * TIMEOUT)
        self.in_flight -= 1

    async def write(self, index: int, number: int, pieces: Any) -> None:
        await self._transfer()
        self.files[index, number] = b"".join(pieces)

    async def read(self, index: int, number: int, _: SliceFile) -> bytes:
        await self._transfer()
        return FILES[index, number]


@in_virtual_time
async def test_driver_writes_only_a_few_files_at_a_time() -> None:
    directory = SlowDirectory()
    assert await Shard().write(directory.write) == STORED
    assert directory.files == FILES, "the transfer ends only when the last file is written"
    assert directory.most_in_flight == THREADS < TABLE.slices


@in_virtual_time
async def test_driver_reads_only_a_few_files_at_a_time() -> None:
    shard = Shard()
    directory = SlowDirectory()
    await shard.checkpointer._load(STORED, "folder", None, directory.read)
    assert shard.received == FILES
    assert directory.most_in_flight == THREADS


@in_virtual_time
async def test_failed_write_ends_the_transfer_on_both_sides() -> None:
    async def fail(*_: object) -> None:
        raise StorageFailed("the disk is full")

    with pytest.raises(StorageFailed, match="the disk is full"):
        await (shard := Shard()).write(fail)
    with takes(less_than=(SESSION_TIMEOUTS + 2) * TIMEOUT):
        outcomes = await asyncio.gather(*shard.tasks, return_exceptions=True)
    assert NotReady in map(type, outcomes)
    assert not shard.relay._waiting


@in_virtual_time
async def test_shard_gives_up_on_a_silent_driver() -> None:
    relay = FileRelay(TIMEOUT)
    with (
        takes(at_least=SESSION_TIMEOUTS * TIMEOUT, less_than=(SESSION_TIMEOUTS + 2) * TIMEOUT),
        pytest.raises(NotReady, match="driver has stopped moving the files of 't'"),
    ):
        await relay.exchange(TRANSFER, 0, 0, [b"x"])
    with pytest.raises(NotReady, match="canceled"):
        move(relay, RelayFile(*TRANSFER, PendingFile(0, 0, 1)))


@in_virtual_time
async def test_shard_keeps_its_arrays_until_they_are_sent() -> None:
    relay = FileRelay(TIMEOUT)
    writing = asyncio.create_task(relay.exchange(TRANSFER, 0, 0, [b"x"]))
    (file,) = await relay.poll(TRANSFER, [0], (), lambda: False)
    response: Any = relay.handlers[RelayFile](
        SimpleNamespace(message=RelayFile(*TRANSFER, file), body=b"")
    )
    await elapse(3 * SESSION_TIMEOUTS * TIMEOUT)
    assert not writing.done()
    response.on_sent()
    await writing


@in_virtual_time
async def test_shard_moves_only_the_pending_file_and_only_once() -> None:
    relay = FileRelay(TIMEOUT)
    writing = asyncio.create_task(relay.exchange(TRANSFER, 1, 2, [b"a", b"bc"]))
    (file,) = await relay.poll(TRANSFER, range(3), (), lambda: False)
    assert await relay.poll(TRANSFER, range(3), [file], lambda: False) == []
    others = [PendingFile(0, 2, 3), PendingFile(1, 0, 3), PendingFile(1, 2, 1 << 30)]
    wrong = [RelayFile("u", "c", file), RelayFile("t", "d", file)]
    for message in (*wrong, *(RelayFile(*TRANSFER, other) for other in others)):
        with pytest.raises(NotReady):
            move(relay, message)
    assert move(relay, RelayFile(*TRANSFER, file)) == b"abc"
    with pytest.raises(NotReady):
        move(relay, RelayFile(*TRANSFER, file))
    await writing


@pytest.mark.parametrize("file", [PendingFile(TABLE.slices, 0, 0), PendingFile(0, 2, 0)])
async def test_driver_reads_no_file_that_the_manifest_lacks(file: PendingFile) -> None:
    class Asking(Shard):
        async def request(self, *_: Any, **__: Any) -> object:
            await asyncio.sleep(0)
            return TransferStatus(None, [file])

    with pytest.raises(BadMessage, match="shard asked for a file that does not exist"):
        await Asking().checkpointer._load(STORED, "folder", None, SlowDirectory().read)
