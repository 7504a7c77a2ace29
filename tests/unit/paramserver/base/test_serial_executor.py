"""The executor with one thread."""

import asyncio
import subprocess
import sys
import threading

import pytest

from paramserver.base.serial_executor import SerialExecutor
from tests.harness.wire import both_loops

CALLS_AT_EXIT = """
import asyncio, atexit

async def call():
    try:
        print(await asyncio.get_running_loop().run_in_executor(executor, str, "ran"))
    except RuntimeError:
        print("refused")

atexit.register(lambda: asyncio.run(call()))
from paramserver.base.serial_executor import SerialExecutor
atexit.register(lambda: asyncio.run(call()))
executor = SerialExecutor("test")
asyncio.run(call())
"""


@both_loops
async def test_calls_run_in_order_unless_canceled_before_their_turn() -> None:
    run = asyncio.get_running_loop().run_in_executor
    executor = SerialExecutor("test")
    gate = threading.Event()
    seen = list[int]()
    blocked = run(executor, gate.wait, 60)
    calls = [run(executor, seen.append, number) for number in range(3)]
    calls[1].cancel()
    gate.set()
    with pytest.raises(ZeroDivisionError):
        await run(executor, divmod, 1, 0)
    with pytest.raises(RuntimeError, match="StopIteration"):
        await run(executor, next, iter(range(0)))
    assert await blocked
    assert seen == [0, 2]
    thread = await run(executor, threading.current_thread)
    executor.shutdown()
    assert not thread.is_alive()
    with pytest.raises(RuntimeError, match="test thread"):
        await run(executor, print)


def test_calls_from_exit_handlers_run_or_are_refused() -> None:
    output = subprocess.check_output([sys.executable, "-c", CALLS_AT_EXIT], text=True, timeout=60)
    assert output.split() == ["ran", "ran", "refused"]
