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
from scripts.benchmarks.harness.journal import Record
from scripts.benchmarks.harness.machine import cpu_time
from scripts.benchmarks.suites.paced.sides import FIRST_SEED

MAX_LOAD = 0.8
AIMED_LOAD = 0.7
MAX_TRIALS = 8
TRIAL_STEPS = 240
"""The length of a trial. A shorter run would have to limit its cycles to fewer than ten steps."""


class Slowdown:
    """Trains each run at a pace at which the cores are less busy than `MAX_LOAD`.

    Args:
        train: Returns the record of a run, given the factor on its pace, its steps and its seed.

    Attributes:
        factor: The factor that the runs so far have needed.
    """

    def __init__(self, train: Callable[[float, int, int], Awaitable[Record]]) -> None:
        self._train = train
        self.factor = 1.0

    async def train(self, steps: int, seed: int) -> Record:
        """Return the record of a run, with the ``seconds`` that it would take at the factor 1.

        A short trial rules out most factors. But it limits its cycles, so on slow links its workers
        wait where those of a longer run compute. The run itself therefore has the last word.

        Raises:
            NotReady: The cores stay busy, whatever the pace.
        """
        for _ in range(MAX_TRIALS):
            record = await self._train(self.factor, TRIAL_STEPS, FIRST_SEED)
            if record["cpu"] < MAX_LOAD:
                record = await self._train(self.factor, steps, seed)
            load = record["cpu"]
            if load < MAX_LOAD:
                return {**record, "seconds": record["seconds"] / self.factor}
            # Saturated cores may need several such moves, but a larger one could double all later runs.
            self.factor = round(self.factor * load / AIMED_LOAD, 1)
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
