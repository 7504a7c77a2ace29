"""A closed connection evicts a dead worker at once, and a live one not at all."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from paramserver.base.timing import MIN_DISCONNECT_GRACE
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_shutdown import TABLE, after_early_push
from tests.system.simulation.test_slow_runs import SHARD, WORKER, simulate_run


@pytest.mark.parametrize("dead", [True, False])
def test_a_probe_tells_a_dead_worker_from_a_broken_connection(tmp_path: Path, dead: bool) -> None:
    async def observe(
        cluster: Cluster, driver: SimulatedRun, training: asyncio.Task[RunOutcome]
    ) -> RunOutcome:
        worker = cluster.members[0]
        await after_early_push(cluster, lambda: None)
        await asyncio.sleep(1.0)
        if dead:
            worker.crash(silently=False)
        else:
            for link in list(cluster.fabric.links):
                if link.client.process is worker.process:
                    link.sever()
        await asyncio.sleep(MIN_DISCONNECT_GRACE / 2)
        assert driver._driver is not None
        driver._driver.stop("the test is over")
        return await training

    table = TABLE.model_copy(update={"microbatches": 2})
    machines = [WORKER, WORKER, SHARD, SHARD]
    state = simulate_run(tmp_path, observe, table, work=0.04, machines=machines).state
    assert sum(event["kind"] == "evicted" for event in state["events"]) == dead
    assert state["longest_pause"] < MIN_DISCONNECT_GRACE / 2
    assert state["steps"] > 20
