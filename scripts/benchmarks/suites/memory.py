"""Benchmarks the peak memory of a shard, against the weights and optimizer state that it holds."""

from __future__ import annotations

import asyncio

import numpy as np

from paramserver.base.spans import Span
from paramserver.client.connect import Client
from paramserver.client.results import PulledTable
from paramserver.client.steps import PartialSum
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.worker.table import WorkerTable
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.harness.processes import Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.cluster import TIMEOUT, client_role, shard_role

PARAMETERS = 80_000_000
QUICK_PARAMETERS = 1_000_000
WORKERS = 2
STEPS = 5
BYTES_PER_PARAMETER = 12
"""A float32 weight and Adam's two moments."""
ALLOWED_FACTOR = 2.1
"""A shard may use this many times the bytes that it holds, on top of an idle process."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure a shard that holds a whole table: alone, and as one of two replicas."""
    size = QUICK_PARAMETERS if settings.quick else PARAMETERS
    for replicas in (1, 2):
        case = Case(f"adam/{size // 10**6}M/replicas{replicas}", "MB", target=1.0)
        if reporter.selects(case):
            idle, peak = await _measure(settings, size, replicas)
            held = BYTES_PER_PARAMETER * size / 1e6
            reporter.add_costs(case, [peak], [ALLOWED_FACTOR * held + idle], held=held, idle=idle)


SUITE = Suite(
    "memory",
    "peak resident memory of a shard, vs. 2.1 times what it holds plus an idle process",
    (
        f"BSP with Adam and {WORKERS} workers, from the initial weights on; no checkpoints",
        "memory that is shared with workers and other shards counts in full",
    ),
    run,
)


async def _measure(settings: Settings, size: int, replicas: int) -> tuple[float, float]:
    """Train on ``replicas`` shards; return the idle and the peak memory of the largest, in MB."""
    async with Children("memory", settings) as children:
        shards = await children.start_shards(replicas)
        workers = [
            await children.start("worker", address=shards[0].address) for _ in range(WORKERS)
        ]
        idle = max(megabytes(shard.pid, "VmRSS") for shard in shards)
        for index, worker in enumerate(workers):
            await worker.prepare(Case("the table", "MB", params={"size": size, "index": index}))
        await asyncio.gather(*(worker.measure() for worker in workers))
        return idle, max(megabytes(shard.pid, "VmHWM") for shard in shards)


class Worker:
    """Pushes one microbatch of each step. The workers take turns at being late."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._delay = 0.01 if quick else 0.5

    async def prepare(self, size: int, index: int) -> Prepared:
        """Create or open the table, and pull it."""
        self._index = index
        self._gradient = np.full(size, 0.01, np.float32)
        optimizer = Optimizer(name="adam", learning_rate=1e-3)
        self._table = await self._client.create_table(
            "model", self._gradient, optimizer=optimizer, microbatches=WORKERS, exist_ok=True
        )
        self._weights = PulledTable(TableSpec(size=size))
        await self._table.pull_into(self._weights, step=0, timeout=TIMEOUT)
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Train for `STEPS` steps; the parent reads the result from the shards' processes."""
        sums = [PartialSum(Span(self._index, self._index + 1), 1, self._gradient)]
        for step in range(STEPS):
            if step % (WORKERS + 1) == self._index:
                await asyncio.sleep(self._delay)
            worker = WorkerTable(self._table.router, self._table.me)
            await worker.push_sums(
                sums, step=step, microbatches=WORKERS, into=self._weights, early=True
            )
        return {}


ROLES = {"shard": shard_role, "worker": client_role(Worker)}
