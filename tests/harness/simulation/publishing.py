"""A client's synchronous table, and the check that each pull of it returns one version."""

from __future__ import annotations

import asyncio

import numpy as np

from paramserver.client.sparse import SparseTableClient
from paramserver.client.table import TableClient
from paramserver.errors import StepGone
from tests.harness.simulation.moves import HOT_IDS, PUSHERS, SIZE, Library

MAX_BURST = 12
"""The most steps that the writer takes without a pause."""
MAX_PAUSE = 2.0
MAX_READ_DELAY = 0.005
"""Maximum seconds between two pulls of a reader."""


class Publisher(Library):
    """A `Library` with a BSP table: one client takes steps in bursts, and the others pull meanwhile.

    Each step subtracts 1 from the dense weights, or from the rows of `HOT_IDS`, so every weight that a
    pull returns tells its step.
    """

    MICROBATCHES = 1

    async def _push(self, index: int, settled: asyncio.Future[None]) -> None:
        random = self._cluster.fabric.loop.random
        while not index and not settled.done():
            burst = asyncio.ensure_future(self._write(random.randint(1, MAX_BURST)))
            readers = (self._read(self._open(PUSHERS + i), burst) for i in range(2))
            for error in await asyncio.gather(burst, *readers, return_exceptions=True):
                if error is not None:
                    raise error
            await asyncio.sleep(random.uniform(0.0, MAX_PAUSE))

    async def _write(self, steps: int) -> None:
        table = self._open(0)
        for step in range(self._sent, self._sent + steps):
            self._sent += 1
            if isinstance(table, SparseTableClient):
                ids = np.append(HOT_IDS, step)
                ones = np.ones((len(ids), table.dim), np.float32)
                await table.push_microbatch(ids, ones, step=step, microbatch=0)
            else:
                await table.push_microbatch(np.ones(SIZE, np.float32), step=step, microbatch=0)
            self._acknowledged += 1

    async def _read(
        self, table: TableClient | SparseTableClient, burst: asyncio.Future[None]
    ) -> None:
        loop = self._cluster.fabric.loop
        while not burst.done():
            await asyncio.sleep(loop.random.uniform(0.0, MAX_READ_DELAY))
            step = loop.random.choice((None, None, max(self._sent - loop.random.randrange(4), 0)))
            if problem := await self._check_pull(table, step):
                loop.violations.append(f"pull(step={step}) of a synchronous table {problem}")

    async def _check_pull(self, table: TableClient | SparseTableClient, step: int | None) -> str:
        """Pull, and describe how the result contradicts the history of the pushes, if it does."""
        completed = self._acknowledged
        try:
            if isinstance(table, SparseTableClient):
                weights = await table.pull(HOT_IDS, step=step)
            else:
                weights = await table.pull(step=step)
        except StepGone:
            return "" if step is not None and step < self._sent else "says that the step is gone"
        found = np.unique(-weights).tolist()
        if found != [table.step]:
            return f"has returned the versions {found} as step {table.step}"
        oldest, newest = (completed, self._sent) if step is None else (step, step)
        if not oldest <= table.step <= newest:
            return f"has returned step {table.step}, not one from {oldest} to {newest}"
        return ""
