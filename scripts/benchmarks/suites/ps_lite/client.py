"""Our side: a program that uses only the client's public calls, from its main thread.

Usage: ``python -m scripts.benchmarks.suites.ps_lite.client client SETTINGS``.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

import paramserver
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.suites.ps_lite import workload
from scripts.benchmarks.suites.ps_lite.workload import LEARNING_RATE, SPARSE_DIM, SPARSE_ROWS, Shape

TABLE = "model"


class Client:
    """Makes ``count`` steps per round. `rows.Scenario` describes the arguments of `prepare`."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._client = paramserver.connect_sync(address)

    def prepare(self, shapes: list[Shape], calls: str, count: int) -> Prepared:
        """Create the table, and run one round. The result is the sum of the weights after one step."""
        self._count = count
        gradients = workload.gradients(shapes)
        if calls == "sparse":
            step, result = self._prepare_sparse(gradients[0])
        else:
            step, result = self._prepare_dense(gradients, separate=calls == "separate")
        self._time_round: Callable[[], float] = lambda: workload.time_calls(step, count)
        if calls == "asyncio":
            self._use_asyncio(gradients[0])
        self.measure()
        return Prepared(result)

    def measure(self) -> dict[str, float]:
        """Return the mean seconds of a step."""
        return {"seconds": self._time_round()}

    def _prepare_dense(
        self, gradients: list[workload.Array], *, separate: bool
    ) -> tuple[Callable[[], object], float]:
        def model(arrays: list[workload.Array]) -> Any:
            named = {f"tensor{number}": array for number, array in enumerate(arrays)}
            return named if len(arrays) > 1 else arrays[0]

        def push_then_pull() -> object:
            table.push(gradient)
            return table.pull()

        optimizer = paramserver.Optimizer(name="sgd", learning_rate=LEARNING_RATE)
        zeros = model([np.zeros_like(array) for array in gradients])
        table = self._client.create_table(TABLE, zeros, optimizer=optimizer, exist_ok=True)
        gradient = model(gradients)
        weights = table.push_pull(gradient)
        arrays = weights.values() if isinstance(weights, dict) else [weights]
        step = push_then_pull if separate else lambda: table.push_pull(gradient)
        return step, sum(float(array.sum()) for array in arrays)

    def _prepare_sparse(self, gradient: workload.Array) -> tuple[Callable[[], object], float]:
        def step() -> None:
            ids = next(batches)
            table.pull(ids)
            table.push(ids, gradient)

        optimizer = paramserver.SparseOptimizer(name="sgd", learning_rate=LEARNING_RATE)
        table = self._client.create_sparse_table(TABLE, dim=SPARSE_DIM, optimizer=optimizer)
        every_id = np.arange(SPARSE_ROWS)
        table.set(every_id, np.zeros((SPARSE_ROWS, SPARSE_DIM), np.float32))
        batches = itertools.cycle(workload.id_batches(len(gradient)))
        step()
        return step, float(table.pull(every_id).sum())

    def _use_asyncio(self, gradient: workload.Array) -> None:
        """Time the asynchronous client instead, on the event loop that `asyncio.run` provides."""

        async def time_round() -> float:
            async with paramserver.connect(self._address) as client:
                table = await client.open_table(TABLE)
                await table.push_pull(gradient)  # which opens the connection for bodies
                start = time.perf_counter()
                for _ in range(self._count):
                    await table.push_pull(gradient)
                return (time.perf_counter() - start) / self._count

        self._time_round = lambda: asyncio.run(time_round())


def main() -> None:
    """Serve the parent's requests, with a client of the shard at the setting ``address``."""
    channel = ParentChannel(json.loads(sys.argv[2]))
    channel.serve_blocking("", Client(channel.settings["address"]))


if __name__ == "__main__":
    main()
