"""A MemoryError at any point of a request leaks no receive buffer."""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import paramserver
from paramserver.errors import ConnectionLost, OutOfMemory, ParamserverError
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import Request, Response
from paramserver.rpc.tcp.connection import MAX_IN_FLIGHT
from paramserver.rpc.tcp.network import TcpNetwork
from tests.harness.wire import (
    SECRET,
    YOU,
    Query,
    Reply,
    both_loops,
    connected,
    echo,
    frame,
    raw_client,
    reply_with_size,
    serving,
    until,
)

SIZE = 1 << 17
PACKAGE = str(Path(paramserver.__file__).parent / "rpc")
INFALLIBLE = {"acquire", "cancel_wait", "release", "held", "__del__"}
"""Functions that only update counters, and so cannot fail."""


class MemoryFault:
    """A trace function that raises MemoryError at call number ``at`` into `paramserver.rpc`."""

    def __init__(self, at: int) -> None:
        self.left = at

    def __call__(self, frame: FrameType, event: str, argument: Any) -> None:
        code = frame.f_code
        if code.co_filename.startswith(PACKAGE) and code.co_name not in INFALLIBLE:
            self.left -= 1
            if self.left == 0:
                raise MemoryError(code.co_qualname)


async def later(request: Request) -> Response:
    await asyncio.sleep(0)
    return reply_with_size(request)


HANDLERS = {"now": reply_with_size, "later": later, "kept": echo}


@pytest.mark.filterwarnings("ignore:coroutine '.*' was never awaited:RuntimeWarning")
@pytest.mark.parametrize(
    "kind", ["now", *(pytest.param(kind, marks=pytest.mark.system) for kind in ("later", "kept"))]
)
def test_buffer_is_released_whichever_call_fails(
    kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)  # a log would keep errors, and with them buffers
    asyncio.run(_fail_at_each_step(kind))


async def _fail_at_each_step(kind: str) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    budget = ReceiveBudget(SIZE)
    into = [memoryview(bytearray(SIZE))] if kind == "kept" else None
    step = 0
    fault = MemoryFault(0)
    async with serving(HANDLERS[kind], budget=budget) as server:
        while fault.left <= 0:
            step += 1
            fault = MemoryFault(step)
            async with connected(server.address) as connection:
                sys.settrace(fault)
                try:
                    await connection.request(Query("x"), [bytes(SIZE)], timeout=5, into=into)
                except MemoryError, ConnectionLost:
                    pass
                except ParamserverError as error:
                    assert isinstance(error, OutOfMemory)  # noqa: PT017
                finally:
                    sys.settrace(None)
            await until(lambda: budget.held == 0 or gc.collect() < 0)
    assert step > 50


@pytest.mark.parametrize("error", [MemoryError, asyncio.CancelledError, RecursionError])
@pytest.mark.parametrize("when", ["now", "later", "after the sender left"])
@both_loops
async def test_failing_handlers_leak_no_budget(error: type[BaseException], when: str) -> None:
    gone = asyncio.Event()

    async def fail_later() -> Response:
        await (gone.wait() if when == "after the sender left" else asyncio.sleep(0))
        raise error

    def handler(request: Request) -> Any:
        if request.message.word == "good":
            return reply_with_size(request)
        if when == "now":
            raise error
        return fail_later()

    budget = ReceiveBudget(MAX_IN_FLIGHT * 4096)
    async with serving(handler, budget=budget) as server:
        pool = ConnectionPool(TcpNetwork(YOU, SECRET))
        if when == "after the sender left":
            for _ in range(4):
                async with raw_client(server.address) as raw:
                    for number in range(1, MAX_IN_FLIGHT // 4 + 1):
                        raw.send(frame(Query("bad"), number, body=bytes(4096)))
                    await until(lambda: budget.held >= MAX_IN_FLIGHT // 4 * 4096)
            gone.set()
        else:
            bad = [
                pool.request(server.address, Query("bad"), [bytes(4096)], timeout=5)
                for _ in range(2 * MAX_IN_FLIGHT)
            ]
            for outcome in await asyncio.gather(*bad, return_exceptions=True):
                assert isinstance(outcome, OutOfMemory) == (error is MemoryError)
                assert "while serving Query" in str(outcome)
        reply = await pool.request(server.address, Query("good"), [bytes(4096)], timeout=5)
        assert reply == Reply("good", 4096)
        await pool.close()
