"""Dynamic batching: requests that arrive during one forward pass share the next."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.inference.serving.predictor import Outcome, Predictor, Rows

T = TypeVar("T")

ITERATIONS_PER_REQUEST = 3
"""The number of event loop iterations that a request needs from its socket to `Batcher.submit`."""
MAX_COLLECT_ROUNDS = 4


class Batcher:
    """Batches prediction requests and computes them on one thread, off the event loop.

    No timer delays a batch to wait for more requests. The callers must limit the number of waiting
    requests.

    Args:
        predictor: Computes the batches. The attribute of this name may be replaced at any time, and
            may be None until the first request.
        on_batch: Called after each batch with its number of rows and its unusual values.
    """

    def __init__(
        self, predictor: Predictor | None, on_batch: Callable[[int, ValueCounts], None]
    ) -> None:
        self.predictor, self._on_batch = predictor, on_batch
        self._thread = ThreadPoolExecutor(1, "predict")
        self._queue: deque[tuple[Rows, asyncio.Future[Outcome]]] = deque()
        self._arrived = asyncio.Event()

    def submit(self, rows: Rows) -> asyncio.Future[Outcome]:
        """Queue a request. Canceling the future before its batch starts saves the work."""
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._queue.append((rows, future))
        self._arrived.set()
        return future

    async def between_batches(self, call: Callable[[], T]) -> T:
        """Run ``call`` on the prediction thread between two batches, and return its result.

        Use it to change the model without affecting a request that is being computed.
        """
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)

    async def run(self) -> None:
        """Compute batches until canceled. An unexpected error fails only its batch's futures."""
        loop = asyncio.get_running_loop()
        with self._thread:
            while True:
                await self._wait_for_requests()
                assert self.predictor is not None
                if not (batch := self._next_batch(self.predictor.batch_rows)):
                    continue
                requests, counts = [rows for rows, _ in batch], ValueCounts()
                try:
                    outcomes = await loop.run_in_executor(
                        self._thread, self.predictor.predict, requests, counts
                    )
                except Exception as error:
                    for _, future in batch:
                        if not future.done():
                            future.set_exception(error)
                    continue
                self._on_batch(sum(map(len, requests)), counts)
                for (_, future), outcome in zip(batch, outcomes, strict=True):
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

    def _next_batch(self, room: int) -> list[tuple[Rows, asyncio.Future[Outcome]]]:
        batch: list[tuple[Rows, asyncio.Future[Outcome]]] = []
        while self._queue and (not batch or len(self._queue[0][0]) <= room):
            rows, future = self._queue.popleft()
            if not future.done():
                batch.append((rows, future))
                room -= len(rows)
        return batch
