"""Streamed deltas tell slow links from stuck workers, and let a worker leave without a loss."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Compression, TableSpec
from paramserver.scheduler.run_document import RunDocument
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.deltas import SGD
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_slow_runs import SHARD, SIZE, SLOW, TIMEOUT, WORKER, simulate_run

TABLE = TableSpec(size=SIZE, optimizer=SGD, min_slice_bytes=MIN_SLICE_BYTES)
SETTINGS: dict[str, Any] = {"local_optimizer": SGD, "local_steps": 4}
Training = asyncio.Task[RunOutcome]


async def finish(_: Cluster, __: SimulatedRun, training: Training) -> RunDocument:
    async with asyncio.timeout(120 * TIMEOUT):
        return (await training).state


async def after_a_cycle(driver: SimulatedRun) -> RunDocument:
    while driver.state is None or not driver.state["examples"]:
        await asyncio.sleep(0.1)
    return driver.state


def test_worker_that_cannot_reach_a_shard_loses_its_assignments(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def partition(cluster: Cluster, driver: SimulatedRun, training: Training) -> RunDocument:
        await after_a_cycle(driver)
        assert cluster.host.peer is not None
        scheduler = cluster.host.peer.view.map.chains_of_run("r")[0].members[0].name
        shard = next(member.name for member in cluster.members if member.name != scheduler)
        # Without the coordinator it cannot report the broken link, which would move the slices.
        cluster.fabric.silent |= {(shard, "peer-3"), ("peer-3", shard), ("peer-3", "host")}
        return await finish(cluster, driver, training)

    machines = [SHARD, SHARD, WORKER, WORKER]
    state = simulate_run(
        tmp_path, partition, TABLE, work=0.1, epochs=4, machines=machines, **SETTINGS
    )
    assert (state["status"], state["examples"]) == ("done", 4 * 64)
    assert "peer-3 was evicted from run r (no progress" in caplog.text


@pytest.mark.parametrize("codec", [None, pytest.param("bf16", marks=pytest.mark.long)])
def test_transfers_longer_than_the_timeout_evict_no_worker(tmp_path: Path, codec: Any) -> None:
    table = TABLE.model_copy(update={"compression": codec and Compression(codec=codec)})
    settings = {**SETTINGS, "local_steps": 16, "machines": [SHARD, WORKER, WORKER]}
    state = simulate_run(tmp_path, finish, table, epochs=1, bandwidth=SLOW, **settings)
    assert (state["status"], state["repeated_examples"], state["evicted"]) == ("done", 0, {})


def test_leaving_worker_pushes_without_waiting_for_the_end_of_its_cycle(tmp_path: Path) -> None:
    async def leave(cluster: Cluster, driver: SimulatedRun, _: Training) -> RunDocument:
        while driver.state is None or len(driver.state["workers"]) < 2:
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.5 * TIMEOUT)
        worker = cluster.members[-1]
        assert worker.peer is not None
        async with asyncio.timeout(TIMEOUT):
            await asyncio.create_task(worker.peer.drain(), context=worker.process.context.copy())
            return await after_a_cycle(driver)

    settings = {**SETTINGS, "local_steps": 1000}
    state = simulate_run(
        tmp_path, leave, TABLE, work=0.2, machines=[SHARD, WORKER, WORKER], **settings
    )
    assert state["repeated_examples"] == 0


def test_cycle_with_more_assignments_than_a_worker_may_hold_ends_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.scheduler.dispatch.ranges.MAX_RESERVED", 16)
    settings = {**SETTINGS, "local_steps": 64}
    state = simulate_run(tmp_path, finish, TABLE, epochs=8, **settings)
    assert (state["status"], state["examples"], state["repeated_examples"]) == ("done", 8 * 64, 0)


@pytest.mark.parametrize("frozen", ["process", "compute"])
def test_frozen_worker_does_not_hold_up_the_others(tmp_path: Path, frozen: str) -> None:
    pause = 0.5 * TIMEOUT

    async def freeze(cluster: Cluster, driver: SimulatedRun, _: Training) -> RunDocument:
        await after_a_cycle(driver)
        loop = cluster.fabric.loop
        process = cluster.members[-1].process
        if frozen == "process":
            loop.freeze(process)
        else:
            process.busy_until = dict.fromkeys(process.busy_until, loop.time() + pause)
        await asyncio.sleep(pause / 2)
        before = await after_a_cycle(driver)
        await asyncio.sleep(pause / 2)
        during = await after_a_cycle(driver)
        assert during["examples"] > before["examples"]
        loop.thaw(process)
        await asyncio.sleep(pause)
        return await after_a_cycle(driver)

    machines = [SHARD, *[WORKER] * 3]
    state = simulate_run(tmp_path, freeze, TABLE, work=0.2, machines=machines, **SETTINGS)
    assert (state["evicted"], state["repeated_examples"]) == ({}, 0)
