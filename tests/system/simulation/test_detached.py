"""Driver failover in simulated clusters."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from paramserver.errors import NotReady
from paramserver.remote.detached.client import ClusterRuns
from paramserver.remote.detached.host import MAX_FAILURES
from paramserver.remote.detached.stored import Claim, RunState, open_runs, part_of
from tests.harness.simulation.cluster import Member
from tests.harness.simulation.detached import RUN_TIMEOUT, DetachedCluster, DetachedScenario
from tests.harness.simulation.durability import virtual_wall_clock
from tests.harness.simulation.loop import SimulatedLoop
from tests.harness.simulation.runner import simulate, unwind
from tests.harness.simulation.trace import Trace

CI_SEEDS = 3


@pytest.mark.parametrize(
    "seeds", [range(CI_SEEDS), pytest.param(range(CI_SEEDS, 100), marks=pytest.mark.long)]
)
def test_a_run_survives_its_drivers(seeds: range) -> None:
    results = (simulate(seed, detached=True) for seed in seeds)
    assert not "\n".join(
        f"scripts/simulate --detached --seed {result.seed}: {result.failure}"
        for result in results
        if result.failure is not None
    )


@pytest.mark.parametrize(("timeout", "session_timeout"), [(10.0, 4.0), (50.0, 20.0)])
def test_a_run_goes_on_soon_after_all_peers_restart_under_new_names(
    tmp_path: Path, timeout: float, session_timeout: float
) -> None:
    """Peers without ``--name`` get new names, so nothing proves that the old replicas are gone."""
    limits = {"timeout": timeout, "recovery_timeout": 300.0, "epochs": 100}
    spec = DetachedScenario.generate(0).spec.model_copy(update=limits)
    loop = SimulatedLoop(0)

    async def scenario() -> None:
        world = DetachedCluster(spec, loop, Trace(), tmp_path)
        cluster = world.cluster
        config = cluster.config.cluster.model_copy(update={"session_timeout": session_timeout})
        cluster.config = cluster.config.model_copy(update={"cluster": config})

        async def next_checkpoint(last: str | None) -> str:
            while (state := world.stored.state()) is None or state.checkpoint in (None, last):
                await asyncio.sleep(0.1)
            return str(state.checkpoint)

        cluster.host.start()
        peer = await cluster.host.running()
        for member in cluster.members:
            member.start()
        submit = ClusterRuns(peer.coordinator, peer.pool, config).submit(spec.name, {}, {})
        await loop.create_task(submit, context=cluster.host.process.context.copy())
        async with asyncio.timeout(RUN_TIMEOUT):
            saved = await next_checkpoint(None)
        for member in cluster.members:
            member.crash(silently=True)
            member.name += "-again"
        for member in cluster.members:
            member.start()
        async with asyncio.timeout(session_timeout + 10.0):
            await next_checkpoint(saved)

    try:
        with virtual_wall_clock(loop):
            loop.run_until_complete(scenario())
    finally:
        unwind(loop)
        loop.close()


def test_a_run_that_crashes_every_driver_fails(tmp_path: Path) -> None:
    spec = DetachedScenario.generate(0).spec
    loop = SimulatedLoop(0)
    tenures = []

    class Crashing(DetachedCluster):
        async def run_driver(self, host: Member, state: RunState, leaving: asyncio.Event) -> str:
            tenures.append(state)
            return "it was killed by signal 9"

    async def scenario() -> RunState | None:
        world = Crashing(spec, loop, Trace(), tmp_path)
        world.stored.submit(part_of(b"submission", 0), 0.0)
        world.cluster.host.start()
        await world.cluster.host.running()
        world.cluster.members[0].start()
        await asyncio.sleep(60.0)
        assert not open_runs(world.storage)
        return world.stored.state()

    try:
        state = loop.run_until_complete(scenario())
    finally:
        unwind(loop)
        loop.close()
    assert state is not None
    assert (state.status, len(tenures)) == ("failed", MAX_FAILURES)
    assert "killed by signal 9" in str(state.error)


def test_no_shard_takes_over_a_run_that_is_being_deleted(tmp_path: Path) -> None:
    spec = DetachedScenario.generate(0).spec
    loop = SimulatedLoop(0)

    async def scenario() -> None:
        world = DetachedCluster(spec, loop, Trace(), tmp_path)
        world.cluster.host.start()
        await world.cluster.host.running()
        world.cluster.members[0].start()
        await asyncio.sleep(30.0)
        state = world.stored.submit(part_of(b"submission", 0), 0.0)
        world.stored.write_state(state.updated(status="done"))
        world.stored.claim(state.tenure + 1, Claim(owner=None))  # the first write of a deletion
        world.cluster.members[1].start()  # makes the shards look
        await world.cluster.members[1].running()
        await asyncio.sleep(0.5)
        assert world.stored.latest_tenure()[0] == state.tenure + 1

    try:
        loop.run_until_complete(scenario())
    finally:
        unwind(loop)
        loop.close()


def test_a_client_says_once_that_it_waits_for_the_storage(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = DetachedScenario.generate(0).spec
    loop = SimulatedLoop(0)

    async def scenario() -> None:
        world = DetachedCluster(spec, loop, Trace(), tmp_path)
        world.storage.full = True
        world.cluster.host.start()
        peer = await world.cluster.host.running()
        world.cluster.members[0].start()
        await world.cluster.members[0].running()
        submit = ClusterRuns(peer.coordinator, peer.pool, peer.config.cluster).submit("run", {}, {})
        with pytest.raises(NotReady, match="cannot reach the cluster's storage"):
            await loop.create_task(submit, context=world.cluster.host.process.context.copy())

    try:
        loop.run_until_complete(scenario())
    finally:
        unwind(loop)
        loop.close()
    assert capsys.readouterr().err.count("s for the cluster's storage") == 1


def test_a_model_of_many_parts_is_downloaded_intact(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("submission", "writer"):
        monkeypatch.setattr(f"paramserver.remote.detached.{module}.PART_BYTES", 50)
    assert simulate(0, detached=True).failure is None
