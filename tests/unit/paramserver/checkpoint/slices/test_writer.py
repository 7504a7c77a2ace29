"""A shard keeps slices pinned only while a driver asks for them, and writes only to its storage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from paramserver.base.waiting import Notifier, cancel_and_wait
from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.messages import (
    EndCheckpoint,
    PinSlices,
    RelayFile,
    StoragePath,
    WriteSlices,
)
from paramserver.checkpoint.slices.relay import SESSION_TIMEOUTS, FileRelay
from paramserver.checkpoint.slices.writer import SliceWriter
from paramserver.checkpoint.storage.identity import init_storage
from paramserver.config.spec.table import Optimizer
from paramserver.errors import BadMessage, NotReady
from paramserver.rpc.requests import Request, await_response
from paramserver.shard.messages import SliceRef
from tests.harness.shard import FakeShard
from tests.harness.virtual_time import elapse
from tests.harness.wire import in_virtual_time

TIMEOUT = 1.0
REFS = [SliceRef(index, 7) for index in range(3)]


class Primary(FakeShard):
    """The primary of a run's three slices."""

    def __init__(self) -> None:
        super().__init__(optimizer=Optimizer(name="momentum"))
        self.table.replication = Mock(confirm_condition=lambda _: lambda: True, transferred=0)

        async def submit(work: Any) -> None:
            self.run(work)

        async def run(call: Any, *arguments: object) -> Any:
            return call(*arguments)

        calls = Mock(run=run, run_log=lambda _: None)
        applier = Mock(submit=submit, published=Notifier())
        view = Mock(map=Mock(tables={"t": Mock(storage=None)}))
        self.writer = SliceWriter(self.store, applier, view, calls, FileRelay(TIMEOUT), TIMEOUT)

    async def ask(self, message: object) -> Any:
        request = Request(Mock(), message, None, 1, attempt=1)
        return (await await_response(self.writer.handlers[type(message)](request))).message

    @property
    def pins(self) -> list[int]:
        """The number of snapshots that refer to each slice's momentum."""
        return [len(slice_._state_views) for slice_ in self.slices]


@contextlib.asynccontextmanager
async def running() -> AsyncIterator[Primary]:
    primary = Primary()
    task = asyncio.create_task(primary.writer.run())
    try:
        yield primary
    finally:
        await cancel_and_wait(task)


@in_virtual_time
async def test_slices_stay_pinned_until_their_driver_ends_or_falls_silent() -> None:
    async with running() as primary:
        for name in ("replaced", "checkpoint"):
            await primary.ask(PinSlices("t", name, REFS))
        await primary.ask(PinSlices("t", "export", REFS, export=True))
        await primary.ask(EndCheckpoint("t", "replaced"))
        assert primary.pins == [2, 2, 2]
        await primary.ask(EndCheckpoint("t", "export"))
        for _ in range(2 * SESSION_TIMEOUTS):
            await elapse(TIMEOUT)
            await primary.ask(PinSlices("t", "checkpoint", REFS))
            assert primary.pins == [1, 1, 1]
        await elapse((SESSION_TIMEOUTS + 2) * TIMEOUT)
        assert primary.pins == [0, 0, 0]
        with pytest.raises(NotReady, match="was canceled"):
            await primary.ask(WriteSlices("t", "checkpoint", "folder", 0))


@in_virtual_time
async def test_each_slice_is_released_as_soon_as_it_is_written() -> None:
    async with running() as primary:
        await primary.ask(PinSlices("t", "checkpoint", REFS))
        for written in range(1, 4):
            status = await primary.ask(WriteSlices("t", "checkpoint", "folder", 0))
            message = RelayFile("t", "checkpoint", status.pending[0])
            reply = primary.writer.relay._move(Request(Mock(), message, None, 1, attempt=1))
            assert reply.on_sent is not None
            assert sum(primary.pins) == 4 - written
            reply.on_sent()
            del reply
            await elapse(TIMEOUT / 10)
            assert sum(primary.pins) == 3 - written


def test_request_cannot_name_a_folder_outside_the_storage(tmp_path: Path) -> None:
    storage, _ = init_storage(tmp_path)
    assert storage.identity is not None
    with contextlib.closing(StorageCalls(storage, 60.0)) as calls:
        assert calls.run_log(StoragePath("another storage", "run")) is None
        assert calls.run_log(StoragePath(storage.identity, "run")) is not None
        for prefix in ("", "/etc", "..", "run/../..", "./run"):
            with pytest.raises(BadMessage, match="not a folder in the storage"):
                calls.run_log(StoragePath(storage.identity, prefix))
