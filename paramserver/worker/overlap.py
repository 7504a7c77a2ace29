"""Overlaps the computation of a BSP microbatch with the transfers to and from other hosts.

Without overlap, the link is idle while a worker computes, and the device is idle while it transfers. An
`Overlap` removes both waits (Li et al. 2020, PyTorch DDP; Jayarajan et al. 2019, P3):

- The forward pass of a step starts while the previous step's push is still receiving the weights, and
  each layer waits only for its own slices. This computation is speculative. If the push does not end
  with exactly these weights, the worker abandons the microbatch and computes it again.
- During the backward pass, each finished slice of the gradient is staged at its primary; see
  `paramserver.shard.dense.sums.Staging`. The push that follows refers to those slices.

Neither changes a result. For example, a model has four slices, and a worker has pushed step 6. When
slices 0 and 1 of step 7 have arrived, the device computes the first half of the forward pass, and then
waits for slice 2. If the primary of that slice dies, the push may get a reply from its successor, and
the forward pass goes on. If it gets `StepNotOpen` instead, the worker abandons the microbatch, of which
no shard and no report has learned anything.
"""

from __future__ import annotations

import asyncio
import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import Future

import numpy as np

from paramserver.base import Floats, in_background, precise_clock
from paramserver.worker.table import WorkerTable

STAGING_WINDOW = 3
"""The number of slices that a worker stages at a time.

A longer queue in the transport would hold up the first layers, which are finished last but are needed
first.
"""

Summands = Sequence[Sequence[Floats]]
"""For each partial sum of a push, the table-sized arrays that add up to it, in that order."""


class Overlap:
    """The transfers of one microbatch. Implements `paramserver.training.task.Transfers`.

    Create it on the event loop. Only the methods of `Transfers` are called on the compute thread.

    Args:
        table: The worker's table.
        has_weights: False if the weights are still to arrive; see `on_weights`.

    Attributes:
        abandoned: True if the microbatch's result is going to be discarded.
    """

    def __init__(self, table: WorkerTable, *, has_weights: bool) -> None:
        self._table = table
        self._bounds = table.router.entry.spec.bounds
        self._loop = asyncio.get_running_loop()
        self._now = precise_clock()
        self._arrivals = [
            Future[None]() for _ in range(0 if has_weights else len(self._bounds) - 1)
        ]
        self._started = self._now()
        self._waited = 0.0
        self._blocked_since: float | None = None
        self._unfinished = np.diff(self._bounds).tolist()  # elements of the gradient, by slice
        self._finished = asyncio.PriorityQueue[int]()
        self.abandoned = False

    def _slices(self, start: int, stop: int) -> range:
        return range(bisect_right(self._bounds, start) - 1, bisect_left(self._bounds, stop))

    # Weights

    def on_weights(self, index: int | None) -> None:
        """Record that the weights of slice ``index`` have arrived, so the forward pass may read them.

        Pass None to abandon the microbatch, which ends all its waits for weights.
        """
        self.abandoned |= index is None
        for arrival in self._arrivals if index is None else [self._arrivals[index]]:
            if not arrival.done():
                arrival.set_result(None)

    def wait_for_weights(self, start: int, stop: int) -> None:
        """Block until the weights ``[start, stop)`` have arrived.

        The wait needs no timeout, because the push that receives the weights has one.
        """
        if self._arrivals:
            for index in self._slices(start, stop):
                if not self._arrivals[index].done():
                    self._blocked_since = self._blocked_since or self._now()
                    self._block(self._arrivals[index])
        if self._blocked_since is not None:
            # In the other order, `computed` could count the wait while this thread reads the clock.
            self._waited = self._waited + self._now() - self._blocked_since
            self._blocked_since = None

    def _block(self, arrival: Future[None]) -> None:
        arrival.result()

    @property
    def computed(self) -> float:
        """The seconds since the microbatch started, without those in which it waited for weights."""
        return max((self._blocked_since or self._now()) - self._started - self._waited, 0.0)

    # The gradient

    def gradient_ready(self, start: int, stop: int) -> None:
        """Queue the slices whose gradient is now complete for staging."""
        for index in self._slices(start, stop):
            low, high = self._bounds[index : index + 2]
            self._unfinished[index] -= min(stop, high) - max(start, low)
            if not self._unfinished[index]:
                self._loop.call_soon_threadsafe(self._finished.put_nowait, index)

    @contextlib.asynccontextmanager
    async def staging(
        self, step: int, summands: Summands, rank: int, staged: dict[int, asyncio.Task[int]]
    ) -> AsyncIterator[None]:
        """Send each slice's gradient to its shard as soon as it is final, ahead of the push.

        This staging lasts until the ``async with`` block ends.

        The block must end before any of the ``summands`` is modified. ``staged`` receives the task
        that stages each slice, which the caller then owns; see `WorkerTable.stage`. If a shard has
        no room for the sums of all workers, only those of low ``rank`` stage there.
        """

        async def stage_finished() -> None:
            # Other workers cannot start their backward pass before this host has replicated the last
            # step. If these sums delayed that, the hosts would take turns at waiting for each other.
            await self._table.wait_for_replication(step - 1)
            while await window.acquire():
                while (index := await self._finished.get()) not in stageable:
                    pass
                part = slice(*self._bounds[index : index + 2])
                body = [_add_up(arrays, part).data.cast("B") for arrays in summands]
                staged[index] = asyncio.create_task(self._table.stage(index, step, body))
                staged[index].add_done_callback(lambda _: window.release())

        stageable = self._table.stageable((rank + 1) * len(summands))
        window = asyncio.Semaphore(STAGING_WINDOW)
        async with in_background(stage_finished()):
            yield


def _add_up(arrays: Sequence[Floats], part: slice) -> Floats:
    """Return the sum of a range of ``arrays``, without a copy if there is only one array."""
    total = arrays[0][part]
    with np.errstate(all="ignore"):  # the worker checks its own sum before it pushes
        for number, array in enumerate(arrays[1:]):
            total = np.add(total, array[part], out=total if number else None)
    return total
