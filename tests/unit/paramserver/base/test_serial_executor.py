"""The executor with one thread."""

import asyncio
import threading

import pytest

from paramserver.base.serial_executor import SerialExecutor
from tests.harness.wire import both_loops


@both_loops
async def test_calls_run_in_order_unless_canceled_before_their_turn() -> None:
    run, executor = asyncio.get_running_loop().run_in_executor, SerialExecutor("test")
    gate, seen = threading.Event(), list[int]()
    blocked = run(executor, gate.wait, 60)
    calls = [run(executor, seen.append, number) for number in range(3)]
    calls[1].cancel()
    gate.set()
    with pytest.raises(ZeroDivisionError):
        await run(executor, divmod, 1, 0)
    assert await blocked
    assert seen == [0, 2]
    thread = await run(executor, threading.current_thread)
    executor.shutdown()
    assert not thread.is_alive()
    with pytest.raises(RuntimeError, match="test thread"):
        await run(executor, print)
