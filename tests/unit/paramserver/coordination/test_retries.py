"""The retry timeout for an unreachable store excludes time during which the process is suspended."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.base.timing import STORE_RETRY_SESSIONS
from paramserver.coordination.store.interface import SessionState, StoreSession
from paramserver.coordination.watching import with_retries
from paramserver.errors import Unavailable
from tests.harness.virtual_time import VirtualLoop, virtual_loop

TIMEOUT = 4.0


async def ask(asleep: float) -> int:
    """Return the attempt count of an operation that fails once, after a suspend of ``asleep`` s."""
    loop = virtual_loop()
    attempts = 0
    session = StoreSession(TIMEOUT, loop.time)

    async def work() -> int:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            loop.suspend(asleep)
            loop.call_later(0.1, session.move, SessionState.CONNECTED)
            raise Unavailable("the machine slept")
        return attempts

    return await with_retries(session, "/a", work)


async def time_until_failure() -> float:
    """Return how long an operation that always fails is retried."""
    loop = virtual_loop()
    session = StoreSession(TIMEOUT, loop.time)
    began = loop.time()

    async def work() -> None:
        raise Unavailable("it is gone")

    with pytest.raises(Unavailable, match="cannot access /a: it is gone"):
        await with_retries(session, "/a", work)
    return loop.time() - began


def test_retry_continues_after_a_suspend() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(ask(asleep=100 * TIMEOUT)) == 2


def test_retry_times_out_on_an_unreachable_store() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(time_until_failure()) == pytest.approx(
            STORE_RETRY_SESSIONS * TIMEOUT, abs=0.1
        )
