"""Benchmarks the cost of replication: training and push throughput with two replicas vs. one."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from paramserver.base.arrays import aligned
from paramserver.base.identity import new_identity
from paramserver.client.connect import Client
from paramserver.client.table import TableClient
from paramserver.config.sections import ClusterConfig, PeerConfig
from paramserver.peer.peer import Peer
from paramserver_kernels.factory import open_optimizer_device
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.processes import BenchProcess, spawn, wait_all_started
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.cluster import client_role, create
from scripts.benchmarks.suites.networks import LEARNING_RATE
from scripts.benchmarks.suites.training_run import BATCH, NETWORK, TrainCommand, prepare_data

ROUNDS = 5
QUICK_ROUNDS = 2
SHARDS = 2
PUSH_BYTES = 16 << 20
PUSHES = 20
QUICK_PUSHES = 2
BASELINE = "one replica"


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure pushes and training with two replicas and with one."""
    cores = tuple(dict.fromkeys(settings.pair))
    rounds = settings.rounds_or(ROUNDS, quick=QUICK_ROUNDS)
    async with AsyncExitStack() as stack:

        async def start_cluster(replicas: int) -> BenchProcess:
            """Start the shards with the given replication factor, and return a client."""

            async def launch(name: str, **options: object) -> BenchProcess:
                child = await stack.enter_async_context(
                    spawn(
                        "replication",
                        name,
                        settings,
                        ours=True,
                        cores=cores,
                        replicas=replicas,
                        **options,
                    )
                )
                await wait_all_started(child)
                return child

            first = await launch("shard", join=None)
            for _ in range(SHARDS - 1):
                await launch("shard", join=first.address)
            return await launch("client", address=first.address)

        case = Case("push/16MiB", "GB/s", 1e-9 * PUSH_BYTES)
        two, one = await start_cluster(2), await start_cluster(1)
        await compare(reporter, "replication", [case], two, {BASELINE: one}, rounds)
    with TemporaryDirectory(prefix="bench-") as name:
        directory = Path(name)
        data, description = prepare_data(directory, quick=settings.quick)
        reporter.note(f"data: {description}")
        for optimizer, rate in (("sgd", LEARNING_RATE), ("adam", 0.0005)):
            overrides = {"train.optimizer": optimizer, "train.learning_rate": rate}
            ours, other = (
                TrainCommand(
                    directory, settings, cores, data, **{"cluster.replicas": replicas, **overrides}
                )
                for replicas in (2, 1)
            )
            case = Case(f"train/{NETWORK}/batch{BATCH}/{optimizer}", "examples/s", 1.0)
            await compare(reporter, "replication", [case], ours, {BASELINE: other}, rounds)


SUITE = Suite(
    "replication",
    "training and pushes with two replicas of each slice, vs. one replica",
    (
        "training: two peers, BSP, one core each; pushes: one client, two shards, ASP, SGD",
        "all replicas run on this machine and share its cores and memory bandwidth",
    ),
    run,
)


class Pushes:
    """Sequential pushes from one client."""

    def __init__(self, client: Client, *, quick: bool) -> None:
        self._client = client
        self._count = QUICK_PUSHES if quick else PUSHES
        self._gradient = aligned(PUSH_BYTES // 4)
        self._gradient[:] = np.random.default_rng(1).random(PUSH_BYTES // 4, np.float32)
        self._table: TableClient | None = None

    async def prepare(self) -> Prepared:
        """Create the table, and warm up."""
        self._table = await create(self._client, "pushed", PUSH_BYTES // 4, bsp=False)
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per push."""
        assert self._table is not None
        start = time.perf_counter()
        for _ in range(self._count):
            await self._table.push(self._gradient, finite=True)
        return {"seconds": (time.perf_counter() - start) / self._count}


async def shard_role(channel: ParentChannel) -> None:
    """Run one shard of the cluster."""
    settings = channel.settings
    engine = partial(open_optimizer_device, settings["device"])
    config = PeerConfig(cluster=ClusterConfig(replicas=settings["replicas"]))
    identity = new_identity(settings.get("peer", "first" if settings["join"] is None else "second"))
    peer = Peer(
        config, identity, b"", shard=True, join=settings["join"], open_optimizer_device=engine
    )
    async with peer.running():
        await channel.serve(peer.address)


ROLES = {"shard": shard_role, "client": client_role(Pushes)}
