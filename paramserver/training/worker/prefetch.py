"""The weights that a worker computes with, and those it pulls meanwhile."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from paramserver.base.arrays import Floats
from paramserver.base.timing import LONG_POLL_FRACTION, MIN_RETRY_DELAY
from paramserver.base.waiting import cancel_and_wait
from paramserver.client.table import PulledTable, TableClient
from paramserver.errors import ParamserverError

log = logging.getLogger(__name__)

NONE = -1
"""The iteration if there are no weights."""
FRESH = -2
"""The iteration of weights that are for evaluation only."""


class WeightPrefetcher:
    """Two buffers of a table's weights: the front one to compute with, the back one to pull into.

    Args:
        table: the table, of ``size`` elements (the map may no longer name it).
        timeout: seconds that any one request may take.
        admission: in ssp, waits until weights for an iteration may be pulled.
    """

    def __init__(
        self,
        table: TableClient,
        size: int,
        timeout: float,
        admission: Callable[[int], Awaitable[None]] | None,
    ) -> None:
        self._table = table
        self._timeout = timeout
        self._admission = admission
        self.front = PulledTable(size)
        self._back = PulledTable(size)
        self._on_device = False
        self.iteration = NONE
        """The iteration of the front weights: in bsp a step, in ssp and asp the worker's own count."""
        self._push: asyncio.Task[bool] | None = None
        self._task: asyncio.Task[None] | None = None
        self._ahead = NONE
        self._chain_version = 0
        """The table's chain version when the weights under way were asked for."""

    def __repr__(self) -> str:
        return f"<WeightPrefetcher {self._table.name!r}: weights for {self.iteration}, next {self._ahead}>"

    def forget(self) -> None:
        """Drop the front weights: they may be another attempt's."""
        self.iteration = NONE
        self._on_device = False

    def weights(self) -> Floats | None:
        """Return the front weights, or None if the device has them already."""
        if self._on_device:
            return None
        self._on_device = True
        return self.front.weights

    # Ahead of time

    def room(self) -> PulledTable:
        """Return the back buffer, of no step, for weights that come with the answers to a push."""
        self._back.steps.fill(NONE)
        return self._back

    def comes_with(self, push: asyncio.Task[bool]) -> None:
        """Expect the next step's weights by the end of a push, in the buffer that `room` gave it."""
        self._push = push
        self._chain_version = self._table.chain_version

    def pull_ahead(self, group: asyncio.TaskGroup, step: int | None, iteration: int) -> None:
        """Begin the next pull while a minibatch computes; the task is the group's."""
        self.stop()
        self._chain_version = self._table.chain_version
        self._ahead = iteration
        self._task = group.create_task(self._fetch_ahead(step, iteration))

    def stop(self) -> None:
        """Cancel the pull that was begun ahead of time."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._ahead = NONE

    # Now

    async def next(self, step: int | None, iteration: int) -> None:
        """Make the weights for ``iteration`` the front ones."""
        if self._push is not None:
            push, self._push = self._push, None
            if not push.done():
                await asyncio.wait({push})
            if self._back.is_at_step(iteration):
                self._ahead = iteration
        elif self._task is not None and self._ahead == iteration:
            await self._task
        if self._ahead != iteration:
            self.stop()
            await self._fetch(step, iteration)
        self._task, self._ahead = None, NONE
        self._swap(iteration)

    async def begins(self, group: asyncio.TaskGroup, step: int) -> bool:
        """Make the weights of a step of bsp the front ones; return False if it does not begin soon.

        They come meanwhile. If the step before lacks microbatches that were lost with a shard, the scheduler
        knows which.
        """
        done = False
        if self._push is not None:
            done = await self._comes(self._push)
            if done and not self._back.is_at_step(step):
                self._push = None
                self.pull_ahead(group, step, step)
        if self._push is None:
            if self._task is None or self._ahead != step:
                self.pull_ahead(group, step, step)
            assert self._task is not None
            done = await self._comes(self._task)
        if done:
            await self.next(step, step)
        return done

    async def _comes(self, weights: asyncio.Task[None] | asyncio.Task[bool]) -> bool:
        """Wait for weights under way; return False if they do not come soon.

        After a failover they may need microbatches that are done again, perhaps by us: the scheduler knows. It
        may hear of the failover a moment later than we do.
        """
        patience = LONG_POLL_FRACTION * self._timeout
        done, _ = await asyncio.wait({weights}, timeout=min(MIN_RETRY_DELAY, patience))
        if not done:
            moved = asyncio.create_task(
                self._table.wait_for_new_chains(self._chain_version, patience)
            )
            try:
                await asyncio.wait({weights, moved}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_and_wait(moved)
            if not weights.done():
                self._chain_version = self._table.chain_version
                await asyncio.sleep(MIN_RETRY_DELAY)
        return weights.done()

    async def fresh(self) -> None:
        """Make the current weights the front ones, without asking for admission."""
        self.stop()
        await self._pull(None)
        self._swap(FRESH)

    def _swap(self, iteration: int) -> None:
        self.front, self._back = self._back, self.front
        self.iteration = iteration
        self._on_device = False

    async def _fetch_ahead(self, step: int | None, iteration: int) -> None:
        """Fetch in the background. An error must not end the push under way: `next` tries again."""
        try:
            await self._fetch(step, iteration)
        except ParamserverError as error:
            log.debug("the weights for %s are not here yet: %s", iteration, error)
            self._ahead = NONE

    async def _fetch(self, step: int | None, iteration: int) -> None:
        """Pull into the back buffer once the run's consistency allows it."""
        if self._admission is not None:
            await self._admission(iteration)
        await self._pull(step)

    async def _pull(self, step: int | None) -> None:
        while not await self._table.pull_into(self._back, step=step, timeout=self._timeout):
            pass
