"""Soak test that repeatedly kills and restarts two of four shards: ``scripts/chaos soak``.

The other two shards and the pushing clients run in this process, so its memory, file descriptors,
tasks and threads reveal what each failover leaks in the survivors.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from dataclasses import dataclass, field
from pathlib import Path

from paramserver.client.connect import connect
from tests.harness.faults.exactly_once.cluster import open_cluster
from tests.harness.faults.footprint import Footprint, FootprintMonitor
from tests.harness.faults.recovery import CLIENTS, Fault, Trial

IN_PROCESS_SHARDS = 2
MAX_THREADS = 32
"""Maximum size of asyncio's default executor."""
MAX_MEMORY_SLOPE = 1.0
"""Allowed memory growth in MB per minute."""


@dataclass(slots=True)
class SoakResult:
    """The result of a soak test; recovery times are in seconds, as in `faults.recovery`."""

    seconds: float
    kills: int
    recovery_median: float
    recovery_maximum: float
    footprint: Footprint
    failures: list[str] = field(default_factory=list)


async def run_trial(
    seconds: float, rng: random.Random, directory: Path, zookeeper: str | None = None
) -> SoakResult:
    """Kill one shard after another for ``seconds``; see `open_cluster` for the other arguments."""
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            open_cluster(directory, zookeeper, in_process=IN_PROCESS_SHARDS)
        )
        clients = [
            await stack.enter_async_context(connect(cluster.address)) for _ in range(CLIENTS)
        ]
        trial = Trial(cluster, clients, rng)
        recoveries = list[float]()

        async def kill() -> None:
            is_leader = cluster.leader in cluster.victims and rng.random() < 0.5
            recoveries.append(
                (await trial.recover(Fault(frozen=False, is_leader=is_leader))).seconds
            )
            await cluster.until_healthy()

        # Start all threads of the default executor, so that they are part of the baseline.
        await asyncio.gather(*(asyncio.to_thread(time.sleep, 0.1) for _ in range(MAX_THREADS)))
        monitor = FootprintMonitor()
        while monitor.seconds < seconds:
            await kill()
            if monitor.warming_up:
                monitor.extend_baseline()  # connections come and go with the slices
            monitor.sample()
        footprint = await monitor.finish()
        result = SoakResult(
            monitor.seconds,
            len(recoveries),
            statistics.median(recoveries),
            max(recoveries),
            footprint,
            footprint.failures(MAX_MEMORY_SLOPE),
        )
    if left := _leaked_files(directory):
        result.failures.append(f"leaked files: {', '.join(left)}")
    return result


def _leaked_files(directory: Path) -> list[str]:
    """Return the entries of the shards' directory other than logs and ZooKeeper's data."""
    names = sorted(one.name for one in directory.iterdir())
    return [one for one in names if not one.endswith(".log") and one != "zookeeper"]
