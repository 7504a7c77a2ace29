"""Patience with a store that cannot be reached counts the time in which this process runs."""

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
    """Return the attempts that work needs which fails once, after so many seconds of sleep."""
    loop, attempts = virtual_loop(), 0
    session = StoreSession(TIMEOUT, loop.time)

    async def work() -> int:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            loop.stand_still(asleep)
            loop.call_later(0.1, session.move, SessionState.CONNECTED)
            raise Unavailable("the machine slept")
        return attempts

    return await with_retries(session, "/a", work)


async def time_until_failure() -> float:
    """Return how long work is tried that never succeeds."""
    loop = virtual_loop()
    session, began = StoreSession(TIMEOUT, loop.time), loop.time()

    async def work() -> None:
        raise Unavailable("it is gone")

    with pytest.raises(Unavailable, match="no answer about /a: it is gone"):
        await with_retries(session, "/a", work)
    return loop.time() - began


def test_a_machine_that_slept_tries_again() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(ask(asleep=100 * TIMEOUT)) == 2


def test_a_store_that_is_gone_is_given_up() -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(time_until_failure()) == pytest.approx(
            STORE_RETRY_SESSIONS * TIMEOUT, abs=0.1
        )
