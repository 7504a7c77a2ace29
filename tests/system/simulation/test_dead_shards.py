"""A worker is evicted for failing to reach a live shard, but never for failing to reach a dead one."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.member.session import SchedulerSession
from paramserver.base.identity import PeerId
from paramserver.errors import ParamserverError
from paramserver.scheduler.machine.run import BaseRun
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.training import RunOutcome, SimulatedRun
from tests.system.simulation.test_scripts import train, undisturbed
from tests.system.simulation.test_shutdown import TABLE
from tests.system.simulation.test_slow_runs import SHARD, TIMEOUT, WORKER, simulate_run


@pytest.fixture
def evictions(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The first reason for which each worker was evicted from an unfinished run, by its name."""
    reasons: dict[str, str] = {}
    evict = BaseRun.evict

    def record(run: BaseRun, peer: PeerId, reason: str, now: float, **options: Any) -> None:
        if not run.finished:
            reasons.setdefault(peer.name, reason)
        evict(run, peer, reason, now, **options)

    monkeypatch.setattr(BaseRun, "evict", record)
    return reasons


async def lose(cluster: Cluster, name: str, *, keeps_session: bool) -> None:
    """Turn off a shard's power. With ``keeps_session``, its port closes before its session ends."""
    shard = cluster.member(name)
    if keeps_session:
        cluster.fabric.refused.update((one.name, name) for one in [cluster.host, *cluster.members])
        for link in list(cluster.fabric.links):
            if link.server.process is shard.process:
                link.sever()
        await asyncio.sleep(6.0)
    shard.crash(silently=True)


@pytest.mark.parametrize(("consistency", "keeps_session"), [("bsp", True), ("ssp", False)])
def test_table_run_keeps_its_workers_while_it_waits_for_a_lost_slice(
    tmp_path: Path, evictions: dict[str, str], consistency: str, keeps_session: bool
) -> None:
    async def observe(cluster: Cluster, driver: SimulatedRun, _: asyncio.Task[RunOutcome]) -> None:
        async with asyncio.timeout(10 * TIMEOUT):
            while (
                driver.state is None
                or driver.state["steps"] < 2
                or driver.state["phase"] != "train"
            ):
                await asyncio.sleep(0.1)
        cluster_map = (await cluster.host.running()).view.map
        scheduler, *chains = cluster_map.chains_of_run("r")
        lost = next(chain for chain in chains if scheduler.members[0] not in chain.members)
        await asyncio.gather(
            *(lose(cluster, one.name, keeps_session=keeps_session) for one in lost.members)
        )
        await asyncio.sleep(3 * TIMEOUT)
        assert evictions == {}

    # An epoch has too little work for all workers, so one is idle and does not notice the loss.
    table = TABLE.model_copy(update={"consistency": consistency, "microbatches": 1})
    machines = [*[SHARD] * 3, *[WORKER] * 3]
    simulate_run(
        tmp_path, observe, table, work=3.0, machines=machines, batch_size=32, validation_examples=1
    )


@pytest.mark.parametrize("keeps_session", [True, False])
def test_script_keeps_its_workers_until_the_leader_gives_up_a_lost_slice(
    evictions: dict[str, str], monkeypatch: pytest.MonkeyPatch, keeps_session: bool
) -> None:
    gave_up: list[str] = []
    end = SchedulerSession.end

    async def lose_rows(run: ScriptRun, replica: ScriptMember) -> None:
        if replica.is_main or run.faults:
            return
        await asyncio.sleep(0.5)  # the other worker has its rows by then, and waits for this one
        run.peers[1].is_lost = True
        run.disturb(lose(run.cluster, "peer-1", keeps_session=keeps_session))

    def record_end(session: SchedulerSession, error: ParamserverError) -> None:
        if session.spec.attempt == 1 and session.peer.view.map.has_run(session.spec.name, 1):
            gave_up.append(str(error))
        end(session, error)

    monkeypatch.setattr(ScriptRun, "before_closing", lose_rows)
    monkeypatch.setattr(SchedulerSession, "end", record_end)
    members = (SHARD, SHARD, WORKER, WORKER)
    run = train(
        undisturbed,
        steps=8,
        members=members,
        has_rows=True,
        replicas=1,
        timeout=1.0,
        recovery_timeout=10.0,
    )
    assert run.state is not None
    assert run.state["attempt"] == 2
    assert evictions == {}
    assert gave_up == []


def test_script_evicts_a_worker_that_cannot_reach_a_live_reducer(evictions: dict[str, str]) -> None:
    async def break_link(run: ScriptRun, replica: ScriptMember, step: int) -> None:
        if step == 2 and not replica.is_main and not run.expelled:
            name = run.loop.running().name
            run.expelled.add(name)
            run.cluster.fabric.refused.add((name, "peer-0"))
            run.cluster.fabric.cut(name, "peer-0")

    train(break_link, timeout=10.0, recovery_timeout=60.0)
    assert list(evictions.values()) == ["it cannot connect to shard peer-0"]
