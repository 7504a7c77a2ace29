"""A table run leaves its spare hosts, and returns to them when it needs them. Time is virtual."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from paramserver.scheduler.machine.table.run import TableRun
from tests.harness.simulation.bursts import checked_bursts
from tests.harness.simulation.invariants import check_final_state
from tests.harness.simulation.lab import BOTH, ETHERNET, RUN, TABLE, Lab, simulate
from tests.harness.simulation.spares import chosen_spares
from tests.harness.simulation.training import SimulatedRun

BSP_TABLE = TABLE.model_copy(update={"size": 2048, "consistency": "bsp", "microbatches": 3})
SPEC = RUN.model_copy(update={"table": BSP_TABLE, "epochs": 9, "validation_examples": 16})


def scheduled_run(lab: Lab) -> TableRun:
    scheduler = lab.map.scheduler("r")
    assert scheduler is not None
    peer = lab.cluster.member(scheduler.name).peer
    assert peer is not None
    service = peer.runs._hosted["r"].service
    assert service is not None
    assert isinstance(service.run, TableRun)
    return service.run


async def within(seconds: float, condition: Callable[[], object]) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.1)


def first_peer_from_step_8(run: TableRun) -> list[str]:
    return ["peer-0"] if run.step.number >= 8 else []


def test_the_leaders_and_schedulers_host_is_left_until_a_loss_needs_it(tmp_path: Path) -> None:
    async def scenario(lab: Lab) -> None:
        lab.connect(ETHERNET, 0)
        await lab.start()
        training = await lab.train(SPEC, tmp_path)
        await within(10.0, lambda: lab.map.runs and lab.map.runs["r"].spare_hosts)
        await lab.settles_on(1, 2, within=5.0)
        run = scheduled_run(lab)
        assert not run.is_switching
        assert not run.workers.evicted
        spare = run.workers.active[run.workers.by_name["peer-0"]]
        epochs = run.statistics.epochs_done
        await within(
            20.0, lambda: spare.assigned_at is not None or run.statistics.epochs_done > epochs + 2
        )
        assert spare.assigned_at is None
        lab.members[1].crash(silently=True)
        await lab.settles_on(0, 2)
        outcome = await asyncio.wait_for(training, 200.0)
        assert outcome.spec.attempt == 1
        check_final_state(outcome, fault_free=False)

    with chosen_spares(lambda run: None if run.workers.evicted else first_peer_from_step_8(run)):
        simulate([BOTH] * 3, scenario)


def test_one_host_trains_in_bursts_and_its_spare_resumes_soon_after_its_loss(
    tmp_path: Path,
) -> None:
    spec = SPEC.model_copy(update={"min_shards": 1})
    events = Counter[str]()

    async def scenario(lab: Lab) -> None:
        await lab.start()
        host = await lab.cluster.host.running()
        driver = SimulatedRun(host, spec, tmp_path, 5.0)
        training = lab.loop.create_task(
            driver.run(), context=lab.cluster.host.process.context.copy()
        )
        await within(15.0, lambda: lab.ever_used == {0, 1} and lab.used == {1})
        events.clear()
        await asyncio.sleep(15.0)
        assert events["bursts after a second shard has left"] > 10
        assert {problem["kind"] for problem in host.health.problems()} <= {"lone_host"}
        lab.members[1].crash(silently=True)
        await within(2 * spec.timeout, lambda: driver.attempt == 2)
        outcome = await asyncio.wait_for(training, 200.0)
        assert outcome.spec.resumed
        check_final_state(outcome, fault_free=False)

    with chosen_spares(first_peer_from_step_8), checked_bursts(pytest.fail, events):
        simulate([BOTH] * 2, scenario)


def test_without_spares_the_driver_outlasts_the_leaders_wait_for_a_lost_scheduler(
    tmp_path: Path,
) -> None:
    spec = SPEC.model_copy(update={"min_shards": 1, "epochs": 2, "recovery_timeout": 8.0})

    async def scenario(lab: Lab) -> None:
        await lab.start()
        host = await lab.cluster.host.running()
        training = await lab.train(spec, tmp_path)
        await asyncio.sleep(2.0)
        address = host.runs.address("r")
        lab.members[0].crash(silently=True)
        async with asyncio.timeout(100.0):
            while not training.done():
                await host.pool.drop(address)  # requests fail at once, as with no route to the host
                await asyncio.sleep(0.5)
        assert training.result().spec.attempt == 2

    simulate([BOTH] * 2, scenario, replicas=1)
