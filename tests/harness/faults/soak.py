"""Shards that are killed and start again around two that live: ``scripts/chaos soak``.

The two run in this process, beside clients that push. So its memory, descriptors, tasks and threads
show what each death leaves behind in the survivors.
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
from tests.harness.faults.footprint import Footprint, FootprintWatch
from tests.harness.faults.recovery import CLIENTS, Fault, Trial

IMMORTAL = 2
MAX_THREADS = 32
"""Of asyncio's own pool."""
LARGEST_SLOPE = 1.0
"""MB a minute."""


@dataclass(slots=True)
class Soaked:
    """What so many kills left behind; the recoveries are as in `faults.recovery`, in seconds."""

    seconds: float
    kills: int
    recovery_median: float
    recovery_maximum: float
    footprint: Footprint
    wrong: list[str] = field(default_factory=list)


async def play(
    seconds: float, chance: random.Random, folder: Path, zookeeper: str | None = None
) -> Soaked:
    """Kill one shard after the other for so many seconds; see `open_cluster` for the others."""
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            open_cluster(folder, zookeeper, immortal=IMMORTAL)
        )
        clients = [
            await stack.enter_async_context(connect(cluster.address)) for _ in range(CLIENTS)
        ]
        trial, recoveries = Trial(cluster, clients, chance), list[float]()

        async def kill() -> None:
            leads = cluster.leader in cluster.victims and chance.random() < 0.5
            recoveries.append((await trial.recover(Fault(frozen=False, leads=leads))).seconds)
            await cluster.until_whole()

        # All threads that the loop may have for others' blocking calls.
        await asyncio.gather(*(asyncio.to_thread(time.sleep, 0.1) for _ in range(MAX_THREADS)))
        watch = FootprintWatch()
        while watch.seconds < seconds:
            await kill()
            if watch.settles:
                watch.include()  # connections come and go with the slices
            watch.look()
        footprint = await watch.finish()
        found = Soaked(
            watch.seconds,
            len(recoveries),
            statistics.median(recoveries),
            max(recoveries),
            footprint,
            footprint.wrong(LARGEST_SLOPE),
        )
    if left := _left_in(folder):
        found.wrong.append(f"files are left: {', '.join(left)}")
    return found


def _left_in(folder: Path) -> list[str]:
    """Return what is in the shards' folder beside their logs and a ZooKeeper."""
    names = sorted(one.name for one in folder.iterdir())
    return [one for one in names if not one.endswith(".log") and one != "zookeeper"]
