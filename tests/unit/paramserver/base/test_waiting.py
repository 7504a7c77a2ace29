"""Notifier, concurrent coroutines, cancellation and hedged requests."""

import asyncio

import pytest

from paramserver.base.waiting import Notifier, cancel_and_wait, gather_or_cancel, hedged_request
from paramserver.errors import NotReady, ParamserverError, Rejected, Unreachable
from tests.harness.wire import in_virtual_time


async def fail() -> None:
    raise Unreachable("it failed")


async def test_notify_wakes_waiters_and_calls_subscribers() -> None:
    changed = Notifier()
    seen = []
    value = 0
    leave = changed.subscribe(lambda: seen.append(value))
    waiting = asyncio.create_task(changed.until(lambda: value == 2, 3600))
    await asyncio.sleep(0)
    for value in (1, 2):
        changed.notify()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert waiting.done() == (value == 2)
    leave()
    leave()
    changed.notify()
    assert seen == [1, 2]
    assert await waiting is True


async def test_waiters_wake_in_fifo_order() -> None:
    changed = Notifier()
    order = list[int]()

    async def wait(number: int) -> None:
        assert await changed.until(lambda: ready, 3600)
        order.append(number)

    ready = False
    waiting = [asyncio.create_task(wait(number)) for number in range(100)]
    await asyncio.sleep(0)
    ready = True
    changed.notify()
    await asyncio.gather(*waiting)
    assert order == list(range(100))


async def test_a_wait_ends_at_its_timeout_and_leaves_no_waiter() -> None:
    changed = Notifier()
    assert await changed.until(lambda: False, 0.001) is False
    assert repr(changed) == "<Notifier, 0 waiters, 0 subscribers>"


async def test_first_error_is_raised_unwrapped_and_cancels_others() -> None:
    ended = asyncio.Event()

    async def other() -> None:
        try:
            await asyncio.sleep(3600)
        finally:
            ended.set()

    with pytest.raises(Unreachable, match="it failed"):
        await gather_or_cancel([other(), fail()])
    assert ended.is_set()

    async def give(value: int) -> int:
        return value

    assert await gather_or_cancel(give(number) for number in range(3)) == [0, 1, 2]


async def test_a_failure_leaves_no_cancellation_behind() -> None:
    async def late() -> None:
        async with asyncio.timeout(0.01):
            with pytest.raises(Unreachable):
                await gather_or_cancel([asyncio.sleep(3600), fail()])
            await asyncio.sleep(3600)

    with pytest.raises(TimeoutError):
        await late()


async def test_cancellation_reaches_all_coroutines() -> None:
    begun = asyncio.Event()
    ended = []

    async def one(number: int) -> None:
        begun.set()
        try:
            await asyncio.sleep(3600)
        finally:
            ended.append(number)

    task = asyncio.create_task(gather_or_cancel(one(number) for number in range(2)))
    await begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert sorted(ended) == [0, 1]


@in_virtual_time
async def test_cancel_and_wait_ends_all_tasks_if_the_caller_is_canceled() -> None:
    async def cancel_caller_on_exit() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            caller.cancel()

    first = asyncio.create_task(cancel_caller_on_exit())
    second = asyncio.create_task(asyncio.sleep(60))
    caller = asyncio.create_task(cancel_and_wait(first, second))
    await asyncio.wait({caller})
    assert [task.cancelled() for task in (first, second, caller)] == [True, True, True]


@in_virtual_time
async def test_cancel_and_wait_survives_swallowed_cancellation() -> None:
    ending = asyncio.Event()

    async def slow() -> None:
        try:
            await asyncio.sleep(3600)
        finally:
            ending.set()
            await asyncio.sleep(0.01)

    async def again() -> None:
        while True:
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(slow())
                    await asyncio.sleep(0)
                    raise Unreachable("it failed")
            except ExceptionGroup:
                await asyncio.sleep(0.01)

    task = asyncio.create_task(again())
    await ending.wait()
    await cancel_and_wait(task)
    assert task.cancelled()


async def test_hedged_request_moves_on_after_failure_or_delay() -> None:
    asked: list[str] = []
    ended = asyncio.Event()

    async def ask(what: str) -> str:
        asked.append(what)
        if what == "silent":
            try:
                await asyncio.sleep(3600)
            finally:
                ended.set()
        if what != "well":
            kinds = {"busy": NotReady, "no": Rejected, "broken": ParamserverError}
            raise kinds.get(what, Unreachable)(what)
        return what

    assert await hedged_request(map(ask, ("gone", "silent", "well", "never")), 0.01) == "well"
    assert asked == ["gone", "silent", "well"]
    assert await hedged_request(map(ask, ("broken", "well")), 0.01) == "well"
    assert ended.is_set()
    for words, told in [("gone gone", "gone"), ("gone busy gone", "busy"), ("gone no well", "no")]:
        with pytest.raises(ParamserverError, match=told):
            await hedged_request(map(ask, words.split()), 0.01)
