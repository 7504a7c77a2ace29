"""SIGTERM to all peers of a cluster costs a detached run no step, and no change of its settings."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from random import Random
from typing import Any

import pytest

from paramserver.cluster.messages import DrainPeer
from paramserver.remote.detached.client import ClusterRuns
from paramserver.scheduler.messages import SetLearningRate, WatchRun
from tests.harness.simulation.cluster import Member
from tests.harness.simulation.detached import RUN_TIMEOUT, DetachedCluster, DetachedScenario
from tests.harness.simulation.durability import virtual_wall_clock
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.runner import unwind
from tests.harness.simulation.trace import Trace

CI_SEEDS = 3


async def stop_all(seed: int, loop: SimulatedLoop, directory: Path) -> None:
    """Stop the peers in the seed's order and with its pauses; an even seed drains the driver's."""
    rng = Random(seed)
    limits = {"epochs": 10_000, "recovery_timeout": 60.0}
    spec = DetachedScenario.generate(seed).spec
    while spec.uses_solver:  # which has no rate
        spec = DetachedScenario.generate(rng.randrange(1 << 20)).spec
    spec = spec.model_copy(update=limits)
    world = DetachedCluster(spec, loop, Trace(), directory)
    world.interval = RUN_TIMEOUT
    cluster = world.cluster
    if rng.random() < 0.7:  # as in a cluster of `start` and `worker`
        for member in cluster.members:
            member.worker = False
        cluster.members.append(Member(cluster, "worker", shard=False, worker=True))
    cluster.host.start()
    peer = await cluster.host.running()
    for member in cluster.members:
        member.start()

    async def call(work: Coroutine[Any, Any, Any]) -> Any:
        return await loop.create_task(work, context=cluster.host.process.context.copy())

    async def ask(address: str, message: Any) -> Any:
        return await call(peer.pool.request(address, message, timeout=spec.timeout))

    runs = ClusterRuns(peer.coordinator, peer.pool, peer.config.cluster)
    await call(runs.submit(spec.name, {}, {}))
    while world.latest is None or world.latest["steps"] < 3:
        await asyncio.sleep(0.1)
    if seed % 2 == 0:
        drained = world.drivers[-1][0].peer
        assert drained is not None
        while (await ask(drained.address, DrainPeer(*drained.me))).slices:
            await asyncio.sleep(0.5)
        await asyncio.sleep(3.0)
    # The workers can check the weights only at this rate. A checkpoint has None unless it was set.
    rate = spec.table.optimizer.learning_rate
    assert isinstance(rate, float)
    await ask(peer.runs.address(spec.name), SetLearningRate(spec.name, rate))
    await asyncio.sleep(rng.choice((0.0, 2.0)))
    steps = (await ask(peer.runs.address(spec.name), WatchRun(spec.name, -1))).state["steps"]

    stops = []
    everyone = [*cluster.members, cluster.host]
    for member in rng.sample(everyone, len(everyone)):
        stops.append(asyncio.create_task(world.terminate(member)))
        await asyncio.sleep(rng.choice((0.0, 0.0, 0.01, 0.3, 2.0, 5.0)))
    await asyncio.gather(*stops)

    state = world.stored.state()
    assert state is not None
    assert not state.ended, state.error
    checkpoint = world.stored.log(state).latest()
    assert checkpoint is not None
    assert checkpoint.run["steps"] >= max(steps, world.latest["steps"])
    assert checkpoint.run["learning_rate"] == rate


@pytest.mark.parametrize(
    "seed",
    [*range(CI_SEEDS), *(pytest.param(n, marks=pytest.mark.long) for n in range(CI_SEEDS, 40))],
)
def test_an_orderly_stop_loses_no_step_and_no_rate(tmp_path: Path, seed: int) -> None:
    loop = SimulatedLoop(seed)
    try:
        with virtual_wall_clock(loop):
            loop.run_until_complete(asyncio.wait_for(stop_all(seed, loop, tmp_path), RUN_TIMEOUT))
    finally:
        unwind(loop)
        loop.close()
    assert not loop.violations
