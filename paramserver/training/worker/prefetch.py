"""Double buffering of weights: compute with one copy while pulling the next."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from paramserver.base.arrays import Floats
from paramserver.base.timing import LONG_POLL_FRACTION, MIN_RETRY_DELAY
from paramserver.base.waiting import cancel_and_wait
from paramserver.client.table import PulledTable, TableClient
from paramserver.errors import ParamserverError
from paramserver.spec.table import TableSpec
from paramserver.training.worker.stopwatch import Stopwatch

log = logging.getLogger(__name__)

NO_WEIGHTS = -1
"""The iteration number of an empty buffer."""
EVAL_WEIGHTS = -2
"""The iteration number of weights that were pulled for evaluation."""


class WeightPrefetcher:
    """Two buffers of a table's weights: the front one to compute with, the back one to pull into.

    Args:
        table: The table to pull from.
        spec: Its specification.
        timeout: Timeout of each request, in seconds.
        wait_for_permit: In SSP, waits until the weights of an iteration may be pulled.
        stopwatch: Measures the pulls.
    """

    def __init__(
        self,
        table: TableClient,
        spec: TableSpec,
        timeout: float,
        wait_for_permit: Callable[[int], Awaitable[None]] | None,
        stopwatch: Stopwatch,
    ) -> None:
        self._stopwatch = stopwatch
        self._table = table
        self._timeout = timeout
        self._wait_for_permit = wait_for_permit
        self.front = PulledTable(spec)
        self._back = PulledTable(spec)
        self._on_device = False
        self.iteration = NO_WEIGHTS
        """The front buffer's iteration: the step in BSP, the worker's own counter in SSP and ASP."""
        self._push: asyncio.Task[bool] | None = None
        self._task: asyncio.Task[None] | None = None
        self._prefetched = NO_WEIGHTS
        self._chain_version = 0
        """The table's chain version when the pull in flight was started."""

    def __repr__(self) -> str:
        return f"<WeightPrefetcher {self._table.name!r} at {self.iteration}>"

    def invalidate(self) -> None:
        """Mark the front buffer as empty; after an error it may hold another attempt's weights."""
        self.iteration = NO_WEIGHTS
        self._on_device = False

    def weights(self) -> Floats | None:
        """Return the front weights, or None if they are unchanged since the last call."""
        if self._on_device:
            return None
        self._on_device = True
        return self.front.weights

    # Prefetching

    def back_buffer(self) -> PulledTable:
        """Clear and return the back buffer, for weights that arrive in the replies to a push."""
        self._back.steps.fill(NO_WEIGHTS)
        return self._back

    def expect_from(self, push: asyncio.Task[bool]) -> None:
        """Expect the next step's weights in the back buffer when ``push`` completes."""
        self._push = push
        self._chain_version = self._table.chain_version

    def prefetch(self, group: asyncio.TaskGroup, step: int | None, iteration: int) -> None:
        """Start pulling the weights of ``iteration`` in the background, as a task of ``group``."""
        self.stop()
        self._chain_version = self._table.chain_version
        self._prefetched = iteration
        self._task = group.create_task(self._prefetch(step, iteration))

    def stop(self) -> None:
        """Cancel the background pull."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._prefetched = NO_WEIGHTS

    # Waiting for weights

    async def next(self, step: int | None, iteration: int) -> None:
        """Wait for the weights of ``iteration``, and swap them to the front."""
        if self._push is not None:
            push, self._push = self._push, None
            if not push.done():
                await asyncio.wait({push})
            if self._back.is_at_step(iteration):
                self._prefetched = iteration
        elif self._task is not None and self._prefetched == iteration:
            await self._task
        if self._prefetched != iteration:
            self.stop()
            await self._fetch(step, iteration)
        self._task, self._prefetched = None, NO_WEIGHTS
        self._swap(iteration)

    async def wait_for_step(self, group: asyncio.TaskGroup, step: int) -> bool:
        """Swap the weights of a BSP step to the front; return False if they do not arrive soon.

        The pull continues in the background. The caller should then ask the scheduler, because the
        previous
        step may be missing microbatches that were lost with a shard.
        """
        done = False
        if self._push is not None:
            done = await self._wait_briefly(self._push)
            if done and not self._back.is_at_step(step):
                self._push = None
                self.prefetch(group, step, step)
        if self._push is None:
            if self._task is None or self._prefetched != step:
                self.prefetch(group, step, step)
            assert self._task is not None
            done = await self._wait_briefly(self._task)
        if done:
            await self.next(step, step)
        return done

    async def _wait_briefly(self, weights: asyncio.Task[None] | asyncio.Task[bool]) -> bool:
        """Wait for a pull in flight; return False after a long-poll interval or a failover.

        The scheduler may learn of a failover slightly later than this worker, hence the short sleep.
        """
        timeout = LONG_POLL_FRACTION * self._timeout
        done, _ = await asyncio.wait({weights}, timeout=min(MIN_RETRY_DELAY, timeout))
        if not done:
            moved = asyncio.create_task(
                self._table.wait_for_new_chains(self._chain_version, timeout)
            )
            try:
                await asyncio.wait({weights, moved}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                await cancel_and_wait(moved)
            if not weights.done():
                self._chain_version = self._table.chain_version
                await asyncio.sleep(MIN_RETRY_DELAY)
        return weights.done()

    async def pull_latest(self) -> None:
        """Pull the latest weights to the front for evaluation, ignoring the staleness bound."""
        self.stop()
        await self._pull(None)
        self._swap(EVAL_WEIGHTS)

    def _swap(self, iteration: int) -> None:
        self.front, self._back = self._back, self.front
        self.iteration = iteration
        self._on_device = False

    async def _prefetch(self, step: int | None, iteration: int) -> None:
        """Pull in the background. An error must not cancel the push in flight; `next` retries."""
        try:
            await self._fetch(step, iteration)
        except ParamserverError as error:
            log.debug("prefetch for iteration %s failed: %s", iteration, error)
            self._prefetched = NO_WEIGHTS

    async def _fetch(self, step: int | None, iteration: int) -> None:
        """Pull into the back buffer once the consistency model allows it."""
        if self._wait_for_permit is not None:
            await self._wait_for_permit(iteration)
        await self._pull(step)

    async def _pull(self, step: int | None) -> None:
        with self._stopwatch.measure("network"):
            while not await self._table.pull_into(self._back, step=step, timeout=self._timeout):
                pass
