"""The replicas of a script agree on every total, and the scheduler evicts only those in the way."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest

from paramserver.errors import RunEnded
from paramserver.scheduler.messages import SetWorkerEnabled
from paramserver.training.replica.replica import ScriptReplica
from tests.harness.simulation.runner import simulate, simulate_scenario
from tests.harness.simulation.scripts import ScriptRun, ScriptScenario, State, script_spec

SHARD, WORKER = (True, False), (False, True)
Disturbance = Callable[[ScriptRun, ScriptReplica, int], Awaitable[str | None]]


@pytest.mark.parametrize(
    "seeds",
    [
        range(59, 62),  # with takeovers, joins and an interrupted total
        pytest.param(range(40), marks=pytest.mark.system),
        *(pytest.param(range(n, n + 200), marks=pytest.mark.long) for n in range(40, 3000, 200)),
    ],
    ids=str,
)
def test_invariants_hold_under_random_faults(seeds: range) -> None:
    results = [simulate(seed, scripts=True) for seed in seeds]
    assert {result.seed: result.failure for result in results if result.failure} == {}


def train(disturb: Disturbance, workers: int = 2, steps: int = 4, **changes: Any) -> ScriptRun:
    """Run a script that awaits ``disturb`` before each collective, which may return another label."""
    elastic, runs = changes.pop("elastic", False), []
    spec = script_spec(
        2, min_workers=workers, timeout=2.0, recovery_timeout=3.0, elastic_microbatches=elastic
    )
    scenario = ScriptScenario((SHARD, *[WORKER] * workers), spec, steps, 0.01, limits=())

    async def before_collective(run: ScriptRun, replica: ScriptReplica, state: State) -> str:
        runs.append(run)
        return await disturb(run, replica, state.step) or f"step {state.step}"

    with mock.patch.object(ScriptRun, "before_collective", before_collective):
        assert simulate_scenario(replace(scenario, **changes), 0).failure is None
    return runs[0]


def messages(run: ScriptRun) -> str:
    assert run.state is not None
    return "\n".join(str(event.get("message")) for event in run.state["events"])


def test_worker_that_takes_another_path_is_told_both_places() -> None:
    async def diverge(run: ScriptRun, replica: ScriptReplica, step: int) -> str | None:
        if step != 2 or replica.is_main:
            return None
        run.expelled.add(run.loop.running().name)
        return "a detour"

    run = train(diverge)
    (error,) = run.errors.values()
    assert "is at a detour" in error
    assert "is at step 2" in error
    assert "diverged" in messages(run)


@pytest.mark.parametrize(("seconds", "is_evicted"), [(5, False), (35, True)])
def test_worker_that_keeps_others_waiting_is_named_and_only_later_evicted(
    seconds: float, is_evicted: bool
) -> None:
    async def sleep(run: ScriptRun, replica: ScriptReplica, step: int) -> None:
        if step == 2 and not replica.is_main and not run.expelled:
            run.expelled.add(run.loop.running().name)
            await asyncio.sleep(seconds)

    text = messages(train(sleep))
    assert "is straggling: the other workers have waited" in text
    assert ("was evicted: the other workers have waited 30 s" in text) == is_evicted


@pytest.mark.parametrize("workers", [1, 2])
def test_silent_worker_is_evicted_only_if_another_waits(workers: int) -> None:
    async def hold_the_gil(run: ScriptRun, replica: ScriptReplica, step: int) -> None:
        if step == 2 and not run.expelled:
            loop, process = run.loop, run.loop.running()
            run.expelled.add(process.name)
            loop.call_later(6.0, loop.thaw, process, context=loop.default_process.context.copy())
            loop.freeze(process)

    assert ("was evicted" in messages(train(hold_the_gil, workers))) == (workers == 2)


@pytest.mark.parametrize(
    ("speeds", "hosts", "shares"),
    [
        ((1, 1, 1), "abc", [1, 1]),
        ((1, 2, 1), "abc", [4, 8]),
        ((1, 1.5, 1), "aaa", [1, 1]),
        ((1, 20, 1), "aaa", [0, 2]),
    ],
    ids=["equal", "half speed", "one host", "very slow"],
)
def test_shares_follow_lasting_differences_of_speed(
    speeds: tuple[float, ...], hosts: str, shares: list[int]
) -> None:
    last: dict[str, int] = {}

    async def watch(run: ScriptRun, replica: ScriptReplica, step: int) -> None:
        own = last[run.loop.running().name] = len(replica.share(replica.microbatches))
        if replica.merged:  # a worker then sends one sum
            assert [replica.merged[i] for i in replica.share(len(replica.merged))] in ([own], [])

    train(watch, steps=12, work=1.0, speeds=speeds, hosts=tuple(hosts), elastic=True)
    assert [last["peer-2"], last["peer-1"]] == shares


def test_disabled_worker_stays_a_replica_without_microbatches() -> None:
    last: dict[str, int] = {}

    async def disable(run: ScriptRun, replica: ScriptReplica, step: int) -> None:
        last[name := run.loop.running().name] = len(replica.share(2))
        peer = run.cluster.member(name).peer
        if step == 0 and peer is not None:
            request = SetWorkerEnabled("run", "peer-1", False)
            await peer.pool.request(peer.runs.address("run"), request, timeout=1.0)

    train(disable)
    assert last == {"peer-1": 0, "peer-2": 2}


@pytest.mark.parametrize("status", ["done", "stopped"])
def test_run_ends_although_its_scheduler_is_lost_as_the_workers_exit(status: str) -> None:
    script, attempts = ScriptRun._script, []

    async def kill_shard_on_exit(run: ScriptRun, replica: ScriptReplica) -> None:
        try:
            await script(run, replica)
        except RunEnded as end:
            if end.detail["status"] == status and not run.faults:
                attempts.append(run.state and run.state["status"])
                run.crash("peer-0")
            raise

    async def undisturbed(*_: object) -> None:
        pass

    with mock.patch.object(ScriptRun, "_script", kill_shard_on_exit):
        run = train(undisturbed, work=0.3, stops_after=1 if status == "stopped" else None)
    assert attempts == ["running"]  # the driver had not heard of the end
    assert run.events["stops"] == (status == "stopped")


@pytest.mark.parametrize(("delay", "limit"), [(0.0, 4.0), (0.3, 1.0)])
def test_new_scheduler_finds_a_worker_that_died_before_it_connected(
    delay: float, limit: float
) -> None:
    times: list[float] = []

    async def kill(run: ScriptRun, replica: ScriptReplica, step: int) -> None:
        loop, peer = run.loop, run.cluster.host.peer
        times.append(loop.time())
        if step == 3 and not replica.is_main and not run.faults and peer is not None:
            scheduler = peer.view.map.scheduler("run")
            assert scheduler is not None
            run.crash(scheduler.name, seconds=60.0)
            run.crash(loop.running().name, delay, 60.0)

    spec = script_spec(2, min_workers=2, min_shards=2, timeout=10.0)
    run = train(kill, steps=8, work=0.1, spec=spec, members=(SHARD, SHARD, WORKER, WORKER))
    assert "was evicted: connection closed" in messages(run)
    assert max(later - earlier for earlier, later in pairwise(times)) < limit
