"""Slows paced hosts down until the machine can stand in for all of them.

Hosts that wait for each other's turn on a core would have longer cycles than real ones. Their links
slow down with them, so the ratio to one host does not depend on the pace.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack

from paramserver.errors import NotReady
from scripts.benchmarks.harness import spinner
from scripts.benchmarks.harness.commands import running
from scripts.benchmarks.harness.machine import cpu_time

MAX_LOAD = 0.8
AIMED_LOAD = 0.7
MAX_TRIALS = 8
TRIAL_STEPS = 240
"""The length of a trial. A shorter run would have to limit its cycles to fewer than ten steps."""


async def find_slowdown(load_at: Callable[[float, int], Awaitable[float]], steps: int) -> float:
    """Return a factor on the pace at which the cores are less busy than `MAX_LOAD`.

    A short trial rules out most factors. But it limits its cycles, so on slow links its workers wait
    where those of a longer run compute. The search's first run therefore has the last word.

    Args:
        load_at: Returns the load of a run, given its factor and its steps.
        steps: The length of the search's first run, which the journal then keeps for the search.

    Raises:
        NotReady: The cores stay busy, whatever the pace.
    """
    factor = 1.0
    for _ in range(MAX_TRIALS):
        load = await load_at(factor, TRIAL_STEPS)
        if load < MAX_LOAD:
            load = await load_at(factor, steps)
        if load < MAX_LOAD:
            return factor
        # Saturated cores may need several such moves, but a larger one could double all later runs.
        factor = round(factor * load / AIMED_LOAD, 1)
    raise NotReady(f"the cores are still {load:.0%} busy at a slower pace: stop other programs")


async def load_awake(period: Awaitable[object], cores: Sequence[int]) -> float:
    """Await ``period`` while idle processes keep the cores awake, and return the load of all others.

    Paced hosts wake a core thousands of times a second. In a virtual machine on a busy server, waiting
    to get it back each time can take longer than their work.

    Raises:
        NotReady: Such a process has exited, so the load is unknown.
    """
    clock = asyncio.get_running_loop().time
    async with AsyncExitStack() as stack:
        start = clock()
        spinners = [
            await stack.enter_async_context(running([spinner.__name__], (core,))) for core in cores
        ]
        await period
        for one in spinners:
            if one.process.returncode is not None:
                raise one.error("keep its core awake")
        spare = sum(cpu_time(one.process.pid) for one in spinners)
        return 1 - spare / (len(cores) * (clock() - start))
