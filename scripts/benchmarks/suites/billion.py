"""Benchmarks a sparse table of one billion parameters: memory, steps, traffic and a restore."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
import zlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import numpy as np
import psutil

import paramserver
from paramserver.base.timing import FAILURE_TIMEOUT
from paramserver.client.connect import Client
from paramserver.client.sparse import SparseTableClient
from paramserver.config.spec.rows import SparseOptimizer
from paramserver.errors import NotReady, ParamserverError
from paramserver.rpc.network import Traffic
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.requests import byte_view
from paramserver.rpc.wire.registry import encode
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.machine import megabytes
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.cluster import Shards, client_role, durable_shards
from scripts.benchmarks.suites.sparse import workload

ROWS = 64_000_000
QUICK_ROWS = 1_000_000
SMALL_FRACTION = 64
"""The table that steps are compared with has one row for this many of the large one."""
SHARDS = 4
RESTORED_SHARDS = 3
REPLICAS = 2
TOUCHED_BYTES = 8 + 4 * workload.DIM
"""An id and its float32 weights or gradient."""
HELD_BYTES = TOUCHED_BYTES + 4
"""With the one accumulator of row-wise AdaGrad."""
MEMORY_FACTOR = 1.5
STEP_FACTOR = 1.5
TRAFFIC_FACTOR = 1.2
WORKER_MEGABYTES = 500.0
WATCH_INTERVAL = 0.1
TIMEOUT = 1800.0
"""Seconds that growing, a checkpoint or a restore may take."""

STEP = Case("step", "ms", target=1 / STEP_FACTOR)
PAUSE = Case("growth/longest-pull", "s", target=1.0)
SHARD_MEMORY = Case("memory/shards", "MB", target=1.0)
CHECKPOINT_MEMORY = Case("memory/checkpoint", "MB")
RESTORED_MEMORY = Case("memory/restored", "MB")
WORKER_MEMORY = Case("memory/worker", "MB", target=1.0)
SENT, RECEIVED = (Case(f"traffic/{way}", "MB", target=1.0) for way in ("sent", "received"))
CASES = STEP, PAUSE, SHARD_MEMORY, CHECKPOINT_MEMORY, RESTORED_MEMORY, WORKER_MEMORY, SENT, RECEIVED


async def run(settings: Settings, reporter: Reporter) -> None:
    """Grow the table, train on it, checkpoint it, kill its shards, and restore it onto fewer."""
    if not any(map(reporter.selects, CASES)):
        return
    with TemporaryDirectory(prefix="bench-") as directory:
        bench = _Bench(settings, reporter, Path(directory))
        if (lack := bench.missing_resources()) is not None:
            reporter.note(f"skipped: {lack}; --quick uses 1/{ROWS // QUICK_ROWS} of the rows")
            return
        digest = await bench.train_and_checkpoint()
        await bench.restore(digest)


class _Bench:
    """The stages of the suite, which share one storage."""

    def __init__(self, settings: Settings, reporter: Reporter, directory: Path) -> None:
        self._settings = settings
        self._reporter = reporter
        self._directory = directory
        self._rows = QUICK_ROWS if settings.quick else ROWS
        self._stored = (self._rows + self._rows // SMALL_FRACTION) * HELD_BYTES
        self._budget = MEMORY_FACTOR * REPLICAS * self._stored

    def missing_resources(self) -> str | None:
        """Say what this machine lacks, if anything."""
        if psutil.virtual_memory().available < self._budget:
            return f"it needs {self._budget / 1e9:.0f} GB of free memory"
        if shutil.disk_usage(self._directory).free < 2 * self._stored:
            return f"it needs {2 * self._stored / 1e9:.0f} GB in $TMPDIR"
        return None

    async def train_and_checkpoint(self) -> int:
        """Measure the cluster of `SHARDS`; return the digest of the rows in its checkpoint."""
        async with (
            durable_shards(self._directory, SHARDS, self._settings) as shards,
            paramserver.connect(shards.address, timeout=TIMEOUT) as client,
            Children(SUITE.name, self._settings) as children,
        ):
            small, large = [
                await children.start("worker", address=shards.address) for _ in range(2)
            ]
            tables = {name: await _create(client, name) for name in ("small", "large")}
            before = (await client.cluster_map()).tables
            await self._grow(small, "small", self._rows // SMALL_FRACTION)
            with self._timed(f"growing to {self._rows:,} rows"):
                growing = asyncio.create_task(self._grow(large, "large", self._rows))
                self._reporter.add_costs(
                    PAUSE, [await _longest_pull(tables["small"], growing)], [FAILURE_TIMEOUT]
                )
            baseline = {f"{self._rows // SMALL_FRACTION:,} rows": small}
            rounds = self._settings.rounds
            await compare(self._reporter, SUITE.name, [STEP], large, baseline, rounds)
            await self._measure_traffic(tables["large"])
            self._reporter.add_costs(
                WORKER_MEMORY, [megabytes(large.pid, "VmHWM")], [WORKER_MEGABYTES]
            )
            self._add_memory(SHARD_MEMORY, shards)
            await tables["small"].checkpoint()
            with self._timed("the checkpoint"):
                await tables["large"].checkpoint()
            self._add_memory(CHECKPOINT_MEMORY, shards)
            for name, entry in (await client.cluster_map()).tables.items():
                if entry.chain_versions != before[name].chain_versions:
                    raise ParamserverError(f"table {name!r} failed over, although no shard died")
            return await _digest(tables["large"], self._rows)

    async def restore(self, digest: int) -> None:
        """Start a new cluster on the storage, and check every row."""
        async with contextlib.AsyncExitStack() as stack:
            with self._timed(f"starting {RESTORED_SHARDS} shards and restoring"):
                shards = await stack.enter_async_context(
                    durable_shards(self._directory, RESTORED_SHARDS, self._settings)
                )
                client = await stack.enter_async_context(
                    paramserver.connect(shards.address, timeout=TIMEOUT)
                )
                table = await client.open_sparse_table("large")
            if await _digest(table, self._rows) != digest:
                raise ParamserverError("the restored rows differ from those of the checkpoint")
            self._reporter.note(f"all {self._rows:,} restored rows are bit-identical")
            self._add_memory(RESTORED_MEMORY, shards)

    async def _grow(self, worker: BenchProcess, name: str, rows: int) -> None:
        await worker.request(f"growing table {name!r}", TIMEOUT, prepare={"grow": (name, rows)})

    async def _measure_traffic(self, table: SparseTableClient) -> None:
        batches = [*map(workload.ids_of, workload.zipf_batches(self._rows, quick=True))]
        with _count_traffic() as (sent, received):
            await workload.time_steps(table, batches)
        budget = TRAFFIC_FACTOR * workload.BATCH * TOUCHED_BYTES / 1e6
        self._reporter.add_costs(SENT, [sent.bytes / len(batches) / 1e6], [budget])
        self._reporter.add_costs(RECEIVED, [received.bytes / len(batches) / 1e6], [budget])

    def _add_memory(self, case: Case, shards: Shards) -> None:
        if self._settings.quick:  # the idle processes alone exceed the budget
            case = replace(case, target=None)
        self._reporter.add_costs(
            case, [sum(megabytes(pid, "VmHWM") for pid in shards.pids)], [self._budget / 1e6]
        )

    @contextlib.contextmanager
    def _timed(self, stage: str) -> Iterator[None]:
        started = time.perf_counter()
        yield
        self._reporter.note(f"{stage} took {time.perf_counter() - started:.1f} s")


async def _create(client: Client, name: str) -> SparseTableClient:
    """Create a table, and wait until it is replicated on all shards and no slice moves."""
    optimizer = SparseOptimizer(name="rowwise_adagrad", learning_rate=workload.LEARNING_RATE)
    table = await client.create_sparse_table(name, dim=workload.DIM, optimizer=optimizer)
    deadline = time.monotonic() + TIMEOUT
    while True:
        chains = (await client.cluster_map()).chains_of(name)
        if len({chain.members[0] for chain in chains}) == SHARDS and all(
            len(chain.members) == REPLICAS and not chain.in_transition for chain in chains
        ):
            return table
        if time.monotonic() > deadline:
            raise NotReady(f"table {name!r} was not spread over {SHARDS} shards")
        await asyncio.sleep(WATCH_INTERVAL)


async def _longest_pull(table: SparseTableClient, task: asyncio.Task[None]) -> float:
    """Pull a few rows from every shard until ``task`` ends; return the longest time in seconds."""
    ids = workload.ids_of(np.arange(256))
    longest = 0.0
    try:
        while not (longest and task.done()):
            started = time.perf_counter()
            await table.pull(ids)
            longest = max(longest, time.perf_counter() - started)
            await asyncio.wait({task}, timeout=WATCH_INTERVAL)
        await task
    finally:
        task.cancel()
    return longest


async def _digest(table: SparseTableClient, rows: int) -> int:
    """Return the CRC-32 of all rows."""
    digest = 0
    for ids in workload.all_ids(rows):
        digest = zlib.crc32((await table.pull(ids)).data, digest)
    return digest


@contextlib.contextmanager
def _count_traffic() -> Iterator[tuple[Traffic, Traffic]]:
    """Count this process's requests and their replies, also what travels in shared memory."""
    sent = Traffic()
    received = Traffic()
    request = ConnectionPool.request

    async def counted(
        pool: ConnectionPool, address: str, message: Any, body: Any = (), **how: Any
    ) -> Any:
        reply = await request(pool, address, message, body, **how)
        for traffic, head, parts in ((sent, message, body), (received, reply, how.get("into"))):
            traffic.add(len(encode(head)[1]) + sum(len(byte_view(part)) for part in parts or ()))
        return reply

    with mock.patch.object(ConnectionPool, "request", counted):
        yield sent, received


class Worker:
    """Trains a table through the client library."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._quick = quick

    async def prepare(self, grow: tuple[str, int] | None = None) -> Prepared:
        """Train once on each row of the table that ``grow`` names and sizes; then warm up."""
        if grow is not None:
            name, rows = grow
            self._table = await self._client.open_sparse_table(name)
            self._batches = [*map(workload.ids_of, workload.zipf_batches(rows, quick=self._quick))]
            values = workload.gradients(workload.FILL_BATCH)
            for ids in workload.all_ids(rows):
                await self._table.push(ids, values[: len(ids)])
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per step."""
        return await workload.time_steps(self._table, self._batches)


SUITE = Suite(
    "billion",
    "a sparse table of one billion parameters, vs. budgets and a table of one million rows",
    (
        f"{ROWS:,} rows of {workload.DIM}, row-wise AdaGrad, {SHARDS} shards, {REPLICAS} replicas",
        f"memory: the sum of the shards' peaks, vs. {MEMORY_FACTOR} times ids, rows and state",
        f"traffic: of a step, vs. {TRAFFIC_FACTOR} times its {workload.BATCH:,} ids and rows",
        "longest pull: from another table, vs. the silence after which a shard is failed over",
    ),
    run,
)

ROLES = {"worker": client_role(Worker)}
