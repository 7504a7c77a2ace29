"""Slows down or stalls a host by stopping its processes.

A busy process on the same core would not do: it takes less from a side that has more threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator, Iterable

from paramserver.base.waiting import cancel_and_wait


@contextlib.asynccontextmanager
async def pausing(schedule: Iterable[tuple[float, float]], *groups: int) -> AsyncIterator[None]:
    """Stop and continue process groups while the context is open.

    Args:
        schedule: Pairs of the seconds for which the groups run, and of those for which they then stop.
        *groups: The IDs of the process groups.
    """

    async def follow() -> None:
        credit = 0.0  # sleeps last longer than they should, so the pauses make up the difference
        with contextlib.suppress(ProcessLookupError):
            for run_seconds, pause_seconds in schedule:
                started = time.monotonic()
                await asyncio.sleep(run_seconds)
                for group in groups:
                    os.killpg(group, signal.SIGSTOP)
                stopped = time.monotonic()
                credit += pause_seconds + (stopped - started - run_seconds)
                try:
                    await asyncio.sleep(credit)
                finally:
                    for group in groups:
                        os.killpg(group, signal.SIGCONT)
                credit -= time.monotonic() - stopped

    task = asyncio.create_task(follow())
    try:
        yield
    finally:
        await cancel_and_wait(task)
