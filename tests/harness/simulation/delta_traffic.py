"""Counts the requests and bytes of a worker's cycle in a fault-free ASP run."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from pathlib import Path
from typing import NamedTuple

from paramserver.base.waiting import cancel_and_wait
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import Compression, TableSpec
from paramserver.shard.messages import Push
from paramserver.training.driver.spreading import spread_over
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.deltas import SGD
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.network import Fabric
from tests.harness.simulation.trace import Trace
from tests.harness.simulation.traffic import STEP_SECONDS, TIMEOUT, run_measurement
from tests.harness.simulation.training import SimulatedRun

SIZE = 1 << 17
WARMUP_CYCLES = 4
CYCLES = 4


class AspCluster(NamedTuple):
    """Hosts with a worker each, of which the first ones also have the ``shards``."""

    workers: int
    shards: int


class CycleCost(NamedTuple):
    """The ``requests`` of one kind between hosts, and the ``bytes`` of these and their replies."""

    requests: float
    bytes: float


ASP_CLUSTERS = AspCluster(16, 16), AspCluster(64, 64), AspCluster(512, 16)


def count_cycle(cluster: AspCluster) -> dict[str, CycleCost]:
    """Train `SIZE` weights with real peers, and return the mean cost of a cycle by kind of request."""
    return run_measurement(partial(_measure, cluster), cluster.workers)


def describe_cycle(costs: dict[str, CycleCost]) -> str:
    """Return a table of the result of `count_cycle`."""
    rows = sorted(costs.items(), key=lambda item: -item[1].bytes)
    lines = [f"{name:22}{cost.requests:10,.2f}{cost.bytes:14,.0f}" for name, cost in rows]
    return "\n".join([f"{'per cycle':22}{'requests':>10}{'bytes':>14}", *lines])


async def _measure(setup: AspCluster, loop: SimulatedLoop, directory: Path) -> dict[str, CycleCost]:
    spec = TableRunSpec(
        name="run",
        min_in_use=1024,
        table=TableSpec(size=SIZE, optimizer=SGD, compression=Compression(codec="int2")),
        local_optimizer=SGD,
        auto_local_steps=True,
        batch_size=512,
        examples=SIZE,
        epochs=1000,
        min_workers=setup.workers,
        min_shards=setup.shards,
    )
    spec = spread_over(spec, setup.shards, has_trained=False)
    fabric = Fabric(loop, Trace())
    cluster = Cluster(
        fabric,
        [(index < setup.shards, True) for index in range(setup.workers)],
        timeout=spec.timeout,
        recovery_timeout=spec.recovery_timeout,
        work=0.001,
        replicas=2,
        hosts=[f"host-{index}" for index in range(setup.workers)],
    )
    cluster.host.start()
    host = await cluster.host.running()
    for member in cluster.members:
        member.start()
        member.process.min_work = member.process.work = STEP_SECONDS
    pushes = Counter[int]()  # by slice, of the workers on other hosts
    fabric.request_hooks.append(
        lambda r: pushes.update(one.slice for one in r.slices) if isinstance(r, Push) else None
    )

    async def wait_for_cycles(count: int) -> float:
        while (cycles := pushes.total() / (spec.table.slices * (setup.workers - 1))) < count:
            await asyncio.sleep(STEP_SECONDS / 10)
        return cycles * setup.workers

    run = SimulatedRun(host, spec, directory, interval=TIMEOUT)
    training = loop.create_task(run.run(), context=cluster.host.process.context.copy())
    async with asyncio.timeout(TIMEOUT):
        first = await wait_for_cycles(WARMUP_CYCLES)
        fabric.traffic.clear()
        cycles = await wait_for_cycles(WARMUP_CYCLES + CYCLES) - first
    costs = {
        request: CycleCost(traffic.frames / 2 / cycles, traffic.bytes / cycles)
        for request, traffic in fabric.traffic.items()
    }
    await cancel_and_wait(training)
    return costs
