"""DiLoCo tells slow links from stuck workers, and lets a worker leave without a loss."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from paramserver.config.spec.run import DilocoSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Compression, TableSpec
from paramserver.scheduler.run_document import RunDocument
from paramserver.shard.messages import RoundRules
from paramserver.shard.rounds.state import closes_at
from paramserver.shard.slice import Round
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.slow_network import SGD
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_slow_runs import SHARD, SIZE, SLOW, TIMEOUT, WORKER, simulate_run

TABLE = TableSpec(size=SIZE, optimizer=SGD, min_slice_bytes=MIN_SLICE_BYTES)
SETTINGS: dict[str, Any] = {"diloco": DilocoSpec(), "local_optimizer": SGD, "local_steps": 4}
Training = asyncio.Task[RunOutcome]


async def finish(_: Cluster, __: SimulatedRun, training: Training) -> RunDocument:
    async with asyncio.timeout(120 * TIMEOUT):
        return (await training).state


async def after_a_round(driver: SimulatedRun) -> None:
    while driver.state is None or not driver.state["steps"]:
        await asyncio.sleep(0.1)


def test_worker_that_cannot_reach_a_shard_loses_its_assignments(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def partition(cluster: Cluster, driver: SimulatedRun, training: Training) -> RunDocument:
        await after_a_round(driver)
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
    settings = {**SETTINGS, "diloco": DilocoSpec(fragments=1), "local_steps": 8}
    machines = [SHARD, WORKER, WORKER]
    state = simulate_run(
        tmp_path, finish, table, epochs=1, bandwidth=SLOW, machines=machines, **settings
    )
    assert (state["status"], state["repeated_examples"], state["evicted"]) == ("done", 0, {})


def test_leaving_worker_synchronizes_without_waiting_for_a_round(tmp_path: Path) -> None:
    async def leave(cluster: Cluster, driver: SimulatedRun, _: Training) -> RunDocument:
        while driver.state is None or len(driver.state["workers"]) < 2:
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.5 * TIMEOUT)
        worker = cluster.members[-1]
        assert worker.peer is not None
        async with asyncio.timeout(TIMEOUT):
            await asyncio.create_task(worker.peer.drain(), context=worker.process.context.copy())
        await after_a_round(driver)
        return driver.state

    settings = {**SETTINGS, "diloco": DilocoSpec(quorum=1.0, grace=600.0), "local_steps": 1000}
    state = simulate_run(
        tmp_path, leave, TABLE, work=0.2, machines=[SHARD, WORKER, WORKER], **settings
    )
    assert state["examples"] > 0
    assert state["repeated_examples"] == 0


def test_round_with_more_assignments_than_a_worker_may_hold_is_not_cut_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in "scheduler.dispatch.ranges", "training.worker.diloco":
        monkeypatch.setattr(f"paramserver.{module}.MAX_RESERVED", 16)
    settings = {**SETTINGS, "diloco": DilocoSpec(fragments=1), "local_steps": 64}
    state = simulate_run(tmp_path, finish, TABLE, epochs=16, **settings)
    assert (state["status"], state["pushes"]["applied"]) == ("done", 2)


def test_workers_that_hear_of_several_synchronizations_at_once_stay_in_the_same_round(
    tmp_path: Path,
) -> None:
    """In virtual time, skipping fragments made them wait seven times as long as they computed."""
    settings = {**SETTINGS, "local_steps": 12, "machines": [SHARD, *[WORKER] * 4]}
    state = simulate_run(tmp_path, finish, TABLE, work=0.02, epochs=72, bandwidth=1e6, **settings)
    seconds = state["time_breakdown"]["total"]
    assert seconds["network"] < 2 * seconds["compute"]


def test_round_without_a_quorum_closes_at_its_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    without_quorum = []

    def observed(round_: Round, rules: RoundRules, now: float) -> float:
        if (time := closes_at(round_, rules, now)) <= now and len(round_.pushes) < rules.quorum:
            without_quorum.append(now - round_.opened_at)
        return time

    monkeypatch.setattr("paramserver.shard.handlers.rounds.closes_at", observed)
    settings = {**SETTINGS, "diloco": DilocoSpec(fragments=1, quorum=1.0, grace=0.0)}
    machines = [SHARD, WORKER, WORKER]
    state = simulate_run(
        tmp_path, finish, TABLE, work=3 * TIMEOUT, epochs=3, machines=machines, **settings
    )
    assert (state["status"], state["examples"]) == ("done", 3 * 64)
    assert min(without_quorum) >= TIMEOUT - 1e-6


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("frozen", ["process", "compute"])
def test_frozen_worker_costs_the_others_one_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, frozen: str, overlap: bool
) -> None:
    """A worker whose compute hangs still sends heartbeats, so no timeout evicts it."""
    grace = 1.0
    pause = 0.7 * TIMEOUT
    closed: list[tuple[float, int]] = []  # the time and the pushes of each round

    def observed(round_: Round, rules: RoundRules, now: float) -> float:
        if (time := closes_at(round_, rules, now)) <= now:
            closed.append((now, len(round_.pushes)))
        return time

    async def freeze(cluster: Cluster, driver: SimulatedRun, _: Training) -> RunDocument:
        await after_a_round(driver)
        loop = cluster.fabric.loop
        process = cluster.members[-1].process
        closed.clear()
        if frozen == "process":
            loop.freeze(process)
        else:
            process.busy_until = dict.fromkeys(process.busy_until, loop.time() + pause)
        times = [loop.time()]
        await asyncio.sleep(pause)
        times += [*(time for time, _ in closed), loop.time()]
        waits = [later - time for time, later in pairwise(times) if later - time > grace / 2]
        assert len(waits) == 1
        assert waits[0] < 1.6 * grace
        loop.thaw(process)
        await asyncio.sleep(6 * grace)
        assert [pushes for _, pushes in closed[-4:]] == [3] * 4, "rounds wait for it again"
        assert driver.state is not None
        return driver.state

    monkeypatch.setattr("paramserver.shard.handlers.rounds.closes_at", observed)
    settings = {**SETTINGS, "diloco": DilocoSpec(fragments=2, overlap=overlap, grace=grace)}
    machines = [SHARD, *[WORKER] * 3]
    state = simulate_run(tmp_path, freeze, TABLE, work=0.05, machines=machines, **settings)
    assert (state["evicted"], state["repeated_examples"]) == ({}, 0)
