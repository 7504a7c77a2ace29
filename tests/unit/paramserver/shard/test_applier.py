"""The applier: ordering, inline execution, and isolation of failures between tables."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast
from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.base.waiting import cancel_and_wait
from paramserver.checkpoint.messages import PinSlices
from paramserver.checkpoint.slices.writer import SliceWriter
from paramserver.config.spec.table import Optimizer
from paramserver.errors import (
    ConnectionLost,
    OutOfMemory,
    Quarantined,
    UnknownTable,
)
from paramserver.rpc.requests import Request
from paramserver.shard import applier as appliers
from paramserver.shard import jobs
from paramserver.shard.applier import Applier
from paramserver.shard.memory import allocate
from paramserver.shard.messages import SliceRef
from paramserver_kernels import optimizer
from paramserver_kernels.errors import DeviceError, HostOutOfMemory
from paramserver_kernels.factory import open_optimizer_device
from paramserver_kernels.optimizer import OptimizerRunner, Update
from tests.harness.shard import SIZE, A, FakeShard, running_applier


def fail_updates(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """Make updates with a learning rate of 7 raise ``error``."""
    real = OptimizerRunner.apply

    def apply(runner: OptimizerRunner, updates: list[Update]) -> bool:
        if updates[0].rate == 7:
            raise error
        return real(runner, updates)

    monkeypatch.setattr(OptimizerRunner, "apply", apply)


async def test_unexpected_exception_quarantines_only_its_table(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fail_updates(monkeypatch, ZeroDivisionError("float division by zero"))
    bad = FakeShard(optimizer=Optimizer(learning_rate=7))
    good = FakeShard()
    released: list[str] = []
    async with running_applier() as applier:
        pushes = [bad.push(A, 0, 1.0), good.push(A, 0, 1.0), bad.push(A, 1, 1.0)]
        first, other, next_one = (
            applier.submit(push, lambda name=name: released.append(name))  # type: ignore[misc]
            for name, push in zip("abc", pushes, strict=True)
        )
        await other
        for failed in (first, next_one):
            with pytest.raises(Quarantined, match="'t' .* ZeroDivisionError"):
                await failed
        with pytest.raises(Quarantined, match="can still be pulled"):
            bad.push(A, 2, 1.0)
        with pytest.raises(Quarantined):
            await applier.submit(bad.pin())
        await applier.submit(good.push(A, 1, 1.0))
    assert released == ["a", "b", "c"]
    assert (good.weights() == -2).all()
    assert (bad.weights() == 0).all()
    assert "table 't' is quarantined" in caplog.text
    assert "ZeroDivisionError" in caplog.text


async def test_device_error_stops_the_applier_and_fails_its_waiters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fail_updates(monkeypatch, DeviceError("device 0 failed"))
    shard = FakeShard(optimizer=Optimizer(learning_rate=7))
    applier = Applier(lambda: open_optimizer_device("numpy"))
    await applier.prepare()
    released: list[bool] = []
    waiting = applier.submit(shard.push(A, 0, 1.0), lambda: released.append(True))
    with pytest.raises(DeviceError):
        await applier.run()
    with pytest.raises(ConnectionLost, match="this shard is shutting down"):
        await waiting
    assert released == [True]


def inject_oom(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Make a step's allocations fail while the returned list holds True."""
    short = [False]

    def instead(real: Callable[..., Any], error: Exception) -> Callable[..., Any]:
        def give(*arguments: Any) -> Any:
            if short[0]:
                raise error
            return real(*arguments)

        return give

    copies_of_state = instead(optimizer._copy_state, HostOutOfMemory("no memory"))
    monkeypatch.setattr(optimizer, "_copy_state", copies_of_state)
    monkeypatch.setattr(jobs, "allocate", instead(allocate, OutOfMemory("no memory")))
    return short


async def test_step_waits_for_memory_without_blocking_other_tables(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    short = inject_oom(monkeypatch)
    kind = Optimizer(name="adam")
    starved, fed = (FakeShard(steps=2, optimizer=kind) for _ in range(2))
    other = FakeShard()
    async with running_applier() as applier:
        for number in range(4):
            step, microbatch = divmod(number, 2)
            value = np.full(SIZE, 1e12 * (number + 1), np.float32)  # forces a state backup
            fed.finish(fed.push_microbatch(step, microbatch, value))
            push = starved.push_microbatch(step, microbatch, value)
            short[0] = microbatch == 1
            closing = applier.submit(push)
            if short[0]:
                copying = starved.pin()
                copy_array = applier.submit(copying)
                await applier.submit(other.push(A, step, 1.0))
                assert not closing.done()
                assert not copy_array.done()
                short[0] = False
                await copy_array
                assert (starved.copy_pinned(copying)[0][0] == starved.weights()).all()
            await closing
    assert starved.table.stopped is None
    assert starved.slices[0].step == 2
    assert (starved.weights() == fed.weights()).all()
    assert caplog.text.count("table 't' is waiting for memory") == 2


async def test_dropped_table_stops_waiting_for_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its queued jobs hold its arrays, which may be what exhausts the memory."""
    inject_oom(monkeypatch)[0] = True
    for drop in (
        lambda shard: shard.store.drop("t"),
        lambda shard: shard.load_table(shard.table.spec, attempt=2),
    ):
        shard = FakeShard(steps=1, optimizer=Optimizer(name="adam"))
        released = asyncio.Event()
        async with running_applier() as applier:
            push = shard.push_microbatch(0, 0, np.full(SIZE, 1e12, np.float32))
            closing = applier.submit(push, released.set)
            async with asyncio.timeout(10.0):
                while shard.table not in applier._out_of_memory:
                    await asyncio.sleep(0)
            assert not closing.done()
            drop(shard)
            with pytest.raises(UnknownTable, match="'t' is no longer"):
                await closing
            assert released.is_set()


async def test_retries_behind_a_stalled_step_pin_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    short = inject_oom(monkeypatch)
    short[0] = True
    shard = FakeShard(steps=1, optimizer=Optimizer(name="adam"))
    shard.table.replication = cast(
        Any, Mock(confirm_condition=lambda _: lambda: True, transferred=0)
    )
    view = Mock(map=Mock(tables={"t": Mock(storage=None)}))
    async with running_applier() as applier:
        closing = applier.submit(shard.push_microbatch(0, 0, np.full(SIZE, 1e12, np.float32)))
        writer = SliceWriter(shard.store, applier, view, Mock(), Mock(), timeout=60.0)
        refs = [SliceRef(index, 7) for index in range(3)]
        tries = []
        for name in ("first", "second"):
            request = Request(cast(Any, None), PinSlices("t", name, refs), None, 1, attempt=1)
            tries.append(asyncio.create_task(writer._pin(request)))
            await asyncio.sleep(0)
        short[0] = False
        await closing
        assert (await tries[1]).message.versions == [(1, 1)] * 3
        assert [len(slice_.on_publish) for slice_ in shard.slices] == [1, 1, 1]
        await cancel_and_wait(tries[0])


async def test_small_work_runs_inline_unless_its_table_is_busy() -> None:
    first = FakeShard()
    second = FakeShard(optimizer=Optimizer(name="adam"))
    async with running_applier() as applier:
        for sequence, at_once in (
            (0, False),
            (1, True),
        ):  # an optimizer is compiled on first use
            done = applier.submit(first.push(A, sequence, 1.0))
            assert done.done() == at_once
            await done
        large = applier.submit(second.push(A, 0, 1.0))
        behind = applier.submit(second.push(A, 1, 1.0))
        assert applier.submit(first.push(A, 2, 1.0)).done(), "another table's work does not matter"
        assert not behind.done()
        await behind
        assert large.done()
        assert applier.submit(second.push(A, 2, 1.0)).done()
    assert (first.weights() == -3).all()


async def test_large_work_runs_on_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    shard = FakeShard()
    async with running_applier() as applier:
        await applier.submit(shard.push(A, 0, 1.0))
        monkeypatch.setattr(appliers, "MAX_INLINE_COST", 0.0)
        done = applier.submit(shard.push(A, 1, 1.0))
        assert not done.done()
        await done
    assert (shard.weights() == -2).all()


async def test_buffer_is_released_even_without_a_waiter() -> None:
    shard = FakeShard()
    released = asyncio.Event()
    async with running_applier() as applier:
        applier.submit(shard.push(A, 0, np.inf), released.set).cancel()
        await released.wait()
        await applier.submit(shard.push(A, 1, 1.0))
    assert shard.table.rejected == 1
    assert (shard.weights() == -1).all()


async def test_optimizer_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(appliers, "MAX_RUNNERS", 3)
    async with running_applier() as applier:
        for number in range(10):
            shard = FakeShard(optimizer=Optimizer(name="momentum", momentum=number / 10))
            await applier.submit(shard.push(A, 0, 1.0))
        assert len(applier._optimizers) == 3
