"""Dynamic batching: requests that arrive during one forward pass share the next."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.inference.serving.costs import BATCH_COST
from nodes.builtin.inference.serving.predictor import Outcome, Predictor, RequestPart, Rows
from nodes.errors import DataError
from paramserver.errors import UserError

ITERATIONS_PER_REQUEST = 3
"""The number of event loop iterations that a request needs from its socket to `Batcher.predict`."""
MAX_COLLECT_ROUNDS = 4


class Batcher:
    """Batches prediction requests and computes them on one thread, off the event loop.

    No timer delays a batch to wait for more requests. The callers must limit the number of waiting
    requests. The batches take the oldest and the cheapest requests in turn, so that a small request
    does not wait behind all large ones, and no large one waits forever.

    Args:
        predictor: Computes the batches.
        on_batch: Called after each batch with its number of rows and its unusual values.

    Attributes:
        busy_since: The event loop time at which the current batch began; None if there is none.
    """

    def __init__(self, predictor: Predictor, on_batch: Callable[[int, ValueCounts], None]) -> None:
        self.predictor = predictor
        self._on_batch = on_batch
        self._thread = ThreadPoolExecutor(1, "predict")
        self._queue: dict[asyncio.Future[Outcome], RequestPart] = {}
        self._arrived = asyncio.Event()
        self.busy_since: float | None = None

    async def predict(self, rows: Rows, emit: Callable[[list[dict[str, Any]]], None]) -> None:
        """Compute a request, and ``emit`` each part's predictions.

        Other requests are answered between the parts. Canceling the call saves the remaining work.

        Raises:
            DataError: The request is invalid or too large.
        """
        for part in self.predictor.split(rows):
            emit(await self._submit(part))

    async def _submit(self, part: RequestPart) -> list[dict[str, Any]]:
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._queue[future] = part
        self._arrived.set()
        try:
            outcome = await future
        finally:
            self._queue.pop(future, None)
        if isinstance(outcome, UserError):  # which counts the rows from the start of the part
            text = str(outcome).removeprefix("data: ")
            raise DataError(
                re.sub(r"(?<=^row )\d+", lambda row: str(part.start + int(row[0])), text)
            )
        return outcome

    async def run(self) -> None:
        """Compute batches until canceled. An unexpected error fails only its batch's futures."""
        with self._thread:
            for cheapest_first in itertools.cycle((False, True)):
                await self._wait_for_requests()
                self.busy_since = asyncio.get_running_loop().time()
                await self._compute_batch(cheapest_first)
                self.busy_since = None

    async def _compute_batch(self, cheapest_first: bool) -> None:
        batch = self._next_batch(self.predictor.batch_rows, cheapest_first)
        if not batch:
            return
        counts = ValueCounts()
        try:
            outcomes = await asyncio.get_running_loop().run_in_executor(
                self._thread, self.predictor.predict, list(batch.values()), counts
            )
        except Exception as error:
            for future in batch:
                if not future.done():
                    future.set_exception(error)
            return
        self._on_batch(sum(map(len, batch.values())), counts)
        for future, outcome in zip(batch, outcomes, strict=True):
            if not future.done():
                future.set_result(outcome)

    async def _wait_for_requests(self) -> None:
        """Wait for a request, and then briefly for others that are arriving, to batch them together."""
        if not self._queue:
            self._arrived.clear()
            await self._arrived.wait()
        for _ in range(MAX_COLLECT_ROUNDS):
            count = len(self._queue)
            for _ in range(ITERATIONS_PER_REQUEST):
                await asyncio.sleep(0)
            if len(self._queue) == count:
                return

    def _next_batch(self, room: int, cheapest_first: bool) -> dict[asyncio.Future[Outcome], Rows]:
        waiting = list(self._queue.items())
        if cheapest_first:
            waiting.sort(key=lambda item: item[1].cost)
        batch: dict[asyncio.Future[Outcome], Rows] = {}
        cost = 0
        for future, part in waiting:
            room -= len(part.rows)
            cost += part.cost
            if batch and (room < 0 or cost > BATCH_COST):
                break
            batch[future] = self._queue.pop(future).rows
        return batch
