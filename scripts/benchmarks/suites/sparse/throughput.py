"""The rows per second that one client pulls and pushes, against Redis and PyTorch."""

from __future__ import annotations

import numpy as np

from paramserver.client.connect import Client
from paramserver.config.spec.rows import SparseOptimizer
from scripts.benchmarks.harness import redis_server
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.sparse import workload

TARGETS = {"redis": 3.0, "torch": 0.3}
"""The target ratios with one replica, which is what the baselines have."""
REPLICAS = {1: "one-replica", 2: "two-replicas"}


async def run(settings: Settings, reporter: Reporter) -> None:
    """Compare each baseline with one shard, and with two shards that replicate each other."""
    server, client = settings.pair
    both = tuple(dict.fromkeys(settings.pair))
    async with Children("sparse", settings) as children:

        async def start_ours(replicas: int) -> BenchProcess:
            shards, own = ((server,), (client,)) if replicas == 1 else (both, both)
            first, *_ = await children.start_shards(replicas, cores=shards)
            return await children.start("ours", cores=own, address=first.address)

        async def start_baseline(name: str) -> BenchProcess | None:
            if name == "torch" and is_installed(name, reporter):
                return await children.start(name, ours=False, cores=both)
            if name == "redis" and redis_server.is_installed(reporter):
                address = await children.enter_async_context(redis_server.serve([server]))
                return await children.start(name, ours=False, cores=(client,), address=address)
            return None

        ours: dict[int, BenchProcess] = {}
        for name, target in TARGETS.items():
            cases = {
                replicas: Case(
                    f"{name}/{label}",
                    "M rows/s",
                    workload.BATCH / 1e6,
                    target=target if replicas == 1 else None,
                )
                for replicas, label in REPLICAS.items()
            }
            cases = {replicas: case for replicas, case in cases.items() if reporter.selects(case)}
            if not cases or (other := await start_baseline(name)) is None:
                continue
            reporter.note(f"baseline: {other.description}")
            for replicas, case in cases.items():
                if replicas not in ours:
                    ours[replicas] = await start_ours(replicas)
                baseline = {name: other}
                await compare(reporter, "sparse", [case], ours[replicas], baseline, settings.rounds)


class Ours:
    """One client's sequential pulls and pushes."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._rows = workload.QUICK_ROWS if quick else workload.ROWS
        self._batches = [*map(workload.ids_of, workload.zipf_batches(self._rows, quick=quick))]
        self._checksum: float | None = None

    async def prepare(self) -> Prepared:
        """Store all rows, and train for one round; its result must match PyTorch's."""
        if self._checksum is None:
            optimizer = SparseOptimizer(
                name="adagrad",
                learning_rate=workload.LEARNING_RATE,
                initial_accumulator=0.0,
                epsilon=1e-10,
            )
            self._table = await self._client.create_sparse_table(
                "rows", dim=workload.DIM, optimizer=optimizer, init_scale=0.0
            )
            for ids in workload.all_ids(self._rows):
                await self._table.push(ids, np.zeros((len(ids), workload.DIM), np.float32))
            await self.measure()
            self._checksum = float(np.abs(await self._table.pull(self._batches[0])).sum())
        return Prepared(self._checksum)

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per step."""
        return await workload.time_steps(self._table, self._batches)
