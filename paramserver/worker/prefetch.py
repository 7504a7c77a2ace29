"""Keeps two buffers of weights, so that a worker can compute with one while it pulls into the other."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from paramserver.base import Floats
from paramserver.client import PulledTable
from paramserver.config import TableSpec
from paramserver.errors import ParamserverError
from paramserver.worker.stopwatch import Stopwatch
from paramserver.worker.table import WorkerTable

log = logging.getLogger(__name__)

NO_WEIGHTS = -1
"""The iteration number of an empty buffer."""
EVAL_WEIGHTS = -2
"""The iteration number of weights that were pulled for evaluation."""


@dataclass(eq=False, repr=False)
class WeightPrefetcher:
    """Holds a table's weights in a front buffer for computing and a back buffer for pulling.

    Args:
        table: The table to pull from.
        spec: Its specification.
        timeout: Timeout of each request, in seconds.
        wait_for_permit: In SSP, waits until the weights of an iteration may be pulled.
        stopwatch: Measures the pulls.
    """

    table: WorkerTable
    spec: TableSpec
    timeout: float
    wait_for_permit: Callable[[int], Awaitable[None]] | None
    stopwatch: Stopwatch

    def __post_init__(self) -> None:
        self.front = PulledTable(self.spec)
        self._back = PulledTable(self.spec)
        self._on_device = False
        self._is_approximate = False  # evaluation must measure the weights that will be saved
        self.iteration = NO_WEIGHTS
        """The front buffer's iteration: the step in BSP, the worker's own counter in SSP and ASP."""
        self._task: asyncio.Task[None] | None = None
        self._prefetched = NO_WEIGHTS

    def invalidate(self) -> None:
        """Mark the worker's current weights as unusable, so that new weights must be pulled.

        After an error, they may belong to another attempt of the run.
        """
        self.iteration = NO_WEIGHTS
        self._on_device = False

    def weights(self) -> Floats | None:
        """Return the weights to compute with, or None if the device already has them."""
        if self._on_device:
            return None
        self._on_device = True
        return self.front.weights

    def upload_again(self) -> None:
        """Record that the device has released the weights, so that `weights` returns them again."""
        self._on_device = False

    # BSP

    def back_buffer(self, *, clear: bool = True) -> PulledTable:
        """Return the back buffer, which the caller fills with weights before it calls `swap`.

        If ``clear`` is True, its old contents are marked as invalid.
        """
        if clear:
            self._back.invalidate()
        return self._back

    async def pull_committed(self, step: int) -> bool:
        """Pull the weights of a committed step into the buffer that the worker computes with.

        Return False if the shards have already moved past that step.
        """
        if self.iteration != step or self._is_approximate:
            await self._pull(step, exact=True)
            if self._back.is_at_step(step):
                self.swap(step, exact=True)
        return self.iteration == step and not self._is_approximate

    # SSP and ASP

    def prefetch(self, group: asyncio.TaskGroup, iteration: int) -> None:
        """Start pulling the weights of ``iteration`` in the background, as a task of ``group``."""
        self.stop()
        self._prefetched = iteration
        self._task = group.create_task(self._prefetch(iteration))

    def stop(self) -> None:
        """Cancel the background pull."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._prefetched = NO_WEIGHTS

    async def next(self, iteration: int) -> None:
        """Wait for the weights of ``iteration``, and make them the weights to compute with."""
        if self._task is not None and self._prefetched == iteration:
            await self._task
        if self._prefetched != iteration:
            self.stop()
            await self._fetch(iteration)
        self._task = None
        self._prefetched = NO_WEIGHTS
        self.swap(iteration)

    async def pull_latest(self, *, exact: bool = True) -> None:
        """Pull the latest weights for an evaluation, ignoring the staleness bound."""
        self.stop()
        await self._pull(None, exact=exact)
        self.swap(EVAL_WEIGHTS, exact=exact)

    def swap(self, iteration: int, *, exact: bool = False) -> None:
        """Start computing with the weights of ``iteration``, which are in the back buffer."""
        self.front, self._back = self._back, self.front
        self.iteration = iteration
        self._is_approximate = self.spec.compression is not None and not exact
        self._on_device = False

    async def _prefetch(self, iteration: int) -> None:
        """Pull weights in the background, and only log an error.

        Raising the error would cancel the push that is in flight. Instead, `next` repeats the pull.
        """
        try:
            await self._fetch(iteration)
        except ParamserverError as error:
            log.debug("prefetch for iteration %s failed: %s", iteration, error)
            self._prefetched = NO_WEIGHTS

    async def _fetch(self, iteration: int) -> None:
        """Pull into the back buffer once the consistency model allows it."""
        if self.wait_for_permit is not None:
            await self.wait_for_permit(iteration)
        await self._pull(None)

    async def _pull(self, step: int | None, *, exact: bool = False) -> None:
        with self.stopwatch.measure("network"):
            while not await self.table.pull_into(
                self._back, step=step, timeout=self.timeout, approximate=not exact
            ):
                pass
