"""The members of a script agree on every total, and the scheduler evicts only those in the way."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest

from nodes.frameworks.description import Description
from nodes.frameworks.member.member import ScriptMember
from paramserver.cluster.messages import Problem
from paramserver.errors import RunEnded
from paramserver.rpc import Response
from paramserver.scheduler.messages import Directive, SetWorkerEnabled
from paramserver.scheduler.serving.service import SchedulerService
from tests.harness.simulation.faults import TERMINATE, Fault, inject
from tests.harness.simulation.runner import simulate, simulate_scenario
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.scenario import (
    ALWAYS,
    MID_EPOCH,
    SHARD,
    WORKER,
    ScriptScenario,
)
from tests.harness.simulation.scripts.script import State

Disturbance = Callable[[ScriptRun, ScriptMember, int], Awaitable[str | None]]


@pytest.mark.parametrize(
    "seeds",
    [
        range(59, 62),
        range(12),
        *(pytest.param(range(n, n + 200), marks=pytest.mark.long) for n in range(12, 3000, 200)),
    ],
    ids=str,
)
def test_invariants_hold_under_random_faults(seeds: range) -> None:
    results = [simulate(seed, scripts=True) for seed in seeds]
    assert {result.seed: result.failure for result in results if result.failure} == {}
    assert len(seeds) < 12 or any(result.events.get("large totals") for result in results)


def test_seed_determines_every_event() -> None:
    assert simulate(4, scripts=True).digest == simulate(4, scripts=True).digest


def train(disturb: Disturbance, workers: int = 2, steps: int = 4, **changes: Any) -> ScriptRun:
    """Run a script that awaits ``disturb`` before each collective, which may return another label."""
    runs = []
    members = (SHARD, *[WORKER] * workers)
    scenario = ScriptScenario(
        members, steps, 0.01, min_workers=workers, recovery_timeout=3.0, limits=()
    )

    async def before_collective(run: ScriptRun, member: ScriptMember, state: State) -> str:
        runs.append(run)
        return await disturb(run, member, state.step) or f"step {state.step}"

    with mock.patch.object(ScriptRun, "before_collective", before_collective):
        assert simulate_scenario(replace(scenario, **changes), 0).failure is None
    return runs[0]


async def undisturbed(*_: object) -> None:
    pass


def messages(run: ScriptRun) -> str:
    assert run.state is not None
    return "\n".join(str(event.get("message")) for event in run.state["events"])


ONLY_LARGE = (
    ("nodes.frameworks.member.layout.CHUNK_OVERHEAD", 1),
    ("nodes.frameworks.member.totals.WINDOW_SIZE", 15),
)


@pytest.mark.parametrize("limits", [(), ONLY_LARGE], ids=["small", "large"])
def test_worker_that_takes_another_path_is_told_both_places(limits: object) -> None:
    async def diverge(run: ScriptRun, member: ScriptMember, step: int) -> str | None:
        if step != 2 or member.is_main or run.expelled:
            return None
        run.expelled.add(run.loop.running().name)
        return "a detour"

    run = train(diverge, limits=limits)
    (error,) = run.errors.values()
    assert "is at a detour" in error
    assert "is at step 2" in error
    assert "diverged" in str(run.results[0].error)


@pytest.mark.parametrize(("seconds", "is_evicted"), [(5, False), (35, True)])
def test_worker_that_keeps_others_waiting_is_named_and_only_later_evicted(
    seconds: float, is_evicted: bool
) -> None:
    async def sleep(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2 and not member.is_main and not run.expelled:
            run.expelled.add(run.loop.running().name)
            await asyncio.sleep(seconds)

    text = messages(train(sleep))
    assert "is straggling: the other workers have waited" in text
    assert ("was evicted: the other workers have waited 30 s" in text) == is_evicted


@pytest.mark.parametrize(
    ("slow_script", "slow_step", "is_evicted"), [(None, 0, False), (0, 2, False), (1, 2, True)]
)
def test_microbatch_may_compile_in_the_first_step_or_for_as_long_as_a_probe_did(
    slow_script: int | None, slow_step: int, is_evicted: bool
) -> None:
    async def compile_slowly(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == slow_script:
            await asyncio.sleep(5)
        if step == slow_step and not member.is_main and not run.expelled:
            run.expelled.add(run.loop.running().name)
            for seconds in (0.01, 10):  # a count of tokens, and a microbatch
                member._session.set_activity("computing")
                await asyncio.sleep(seconds)
                member._session.set_activity("script")

    assert bool(kinds(train(compile_slowly), "evicted")) == is_evicted


@pytest.mark.parametrize("workers", [1, 2])
def test_silent_worker_is_evicted_only_if_another_waits(workers: int) -> None:
    async def hold_the_gil(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2 and not run.expelled:
            loop = run.loop
            process = run.loop.running()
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

    async def watch(run: ScriptRun, member: ScriptMember, step: int) -> None:
        own = last[run.loop.running().name] = len(member.collectives.share(member.microbatches))
        if member.collectives.merged:  # a worker then sends one sum
            assert [
                member.collectives.merged[i]
                for i in member.collectives.share(len(member.collectives.merged))
            ] in ([own], [])

    train(watch, steps=12, work=1.0, speeds=speeds, hosts=tuple(hosts), microbatches=None)
    assert [last["peer-2"], last["peer-1"]] == shares


def test_remaining_members_of_a_loss_compute_one_part_each() -> None:
    parts: dict[int, list[int]] = {}

    async def crash(run: ScriptRun, member: ScriptMember, step: int) -> None:
        parts[len(member.members)] = [*member.collectives.merged]
        if step == 2 and member.is_main and not run.faults:
            run.crash(member.members[-1].name)

    train(crash, workers=4, steps=8, hosts=tuple("abcde"), microbatches=None)
    assert parts[3] == [1, 1, 1]


def test_disabled_worker_stays_a_member_without_microbatches() -> None:
    last: dict[str, int] = {}

    async def disable(run: ScriptRun, member: ScriptMember, step: int) -> None:
        last[name := run.loop.running().name] = len(member.collectives.share(2))
        peer = run.cluster.member(name).peer
        if step == 0 and peer is not None:
            request = SetWorkerEnabled("run", "peer-1", False)
            await peer.pool.request(peer.runs.address("run"), request, timeout=1.0)

    train(disable)
    assert last == {"peer-1": 0, "peer-2": 2}


@pytest.mark.parametrize("status", ["done", "stopped"])
def test_run_ends_although_its_shard_is_lost_as_the_workers_exit(status: str) -> None:
    respond = SchedulerService._once_committed
    attempts = []

    async def kill_shard_on_exit(run: ScriptRun, member: ScriptMember) -> None:
        end = await member.ended()
        if isinstance(end, RunEnded) and end.detail["status"] == status and not run.faults:
            attempts.append(run.state and run.state["status"])
            run.crash("peer-0")

    async def watch(run: ScriptRun, member: ScriptMember, step: int) -> None:
        run.loop.create_task(kill_shard_on_exit(run, member))  # its process's exit cancels it

    async def tell_driver_last(service: SchedulerService, message: object) -> Response:
        if isinstance(message, Directive) and message.finished:
            await asyncio.sleep(0.2)
        return await respond(service, message)

    with mock.patch.object(SchedulerService, "_once_committed", tell_driver_last):
        run = train(watch, work=0.3, stops_after=1 if status == "stopped" else None)
    assert attempts == ["running"]  # the driver had not heard of the end
    assert run.events["stopped sessions"] == (status == "stopped")


@pytest.mark.parametrize(("delay", "limit"), [(0.0, 4.0), (0.3, 1.0)])
def test_worker_that_dies_together_with_the_leader_is_evicted_soon(
    delay: float, limit: float
) -> None:
    times: list[float] = []

    async def kill(run: ScriptRun, member: ScriptMember, step: int) -> None:
        loop = run.loop
        peer = run.cluster.host.peer
        times.append(loop.time())
        if step == 3 and not member.is_main and not run.faults and peer is not None:
            leader = peer.coordinator.leader()
            assert leader is not None
            run.crash(leader.name, seconds=60.0)
            run.crash(loop.running().name, delay, 60.0)

    run = train(kill, steps=8, work=0.1, timeout=10.0, members=(SHARD, SHARD, WORKER, WORKER))
    assert "was evicted: connection closed" in messages(run)
    assert max(later - earlier for earlier, later in pairwise(times)) < limit


def kinds(run: ScriptRun, *wanted: str) -> list[str]:
    assert run.state is not None
    return [event["kind"] for event in run.state["events"] if event["kind"] in wanted]


def attempts_of(run: ScriptRun) -> int:
    assert run.state is not None
    return run.state["attempt"]


def lose_main(disturb: Disturbance = undisturbed, workers: int = 2, **changes: Any) -> ScriptRun:
    """Kill the main worker in the first of three epochs of a script that has a main set-up."""
    settings = {"work": 0.4, "main_setup": True, "kills_main_in": 1, "replaced_after": 0.1}
    return train(disturb, workers, **{"steps": 12} | settings | changes)


def test_long_validation_in_main_is_reported_but_not_cut_short() -> None:
    async def validate(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2 and member.is_main and not run.events["validations"]:
            run.events["validations"] += 1
            await asyncio.sleep(35)

    assert kinds(train(validate), "straggling", "evicted") == ["straggling"]


def test_code_that_was_slow_in_one_worker_may_be_as_slow_in_another() -> None:
    slept = set()

    async def sleep(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == (1 if member.is_main else 2) and step not in slept:
            slept.add(step)
            await asyncio.sleep(15 if member.is_main else 35)

    assert not kinds(train(sleep), "evicted")


@pytest.mark.parametrize(("spoiled", "workers"), [(MID_EPOCH, 2), (ALWAYS, 1)])
def test_newcomer_that_fails_gets_one_more_try_at_an_epochs_start(
    spoiled: tuple[str, ...], workers: int
) -> None:
    run = lose_main(main_setup=False, spoiled=spoiled)
    assert run.state is not None
    assert (attempts_of(run), len(run.state["workers"])) == (1, workers)
    assert kinds(run, "rejected", "deferred") == ["rejected", "deferred", "rejected"][: 4 - workers]


@pytest.mark.parametrize(
    ("workers", "replaced_after", "attempts"),
    [(2, 1.5, 1), (3, 100.0, 1), (2, 100.0, 2)],
    ids=["the replacement", "a survivor", "the sole survivor"],
)
def test_new_main_worker_has_the_set_up_and_closes_the_epoch(
    workers: int, replaced_after: float, attempts: int
) -> None:
    steps = []

    async def watch(run: ScriptRun, member: ScriptMember, step: int) -> None:
        steps.append(step)

    run = lose_main(watch, workers, work=0.05, replaced_after=replaced_after)
    assert (run.closed, run.ends, attempts_of(run)) == ({4, 8, 12}, 1, attempts)
    assert steps == sorted(steps)  # none was repeated
    assert run.results[-1].main_gaps == [(1, 1)]


@pytest.mark.parametrize("obstacle", [None, "train.py has changed"])
def test_run_stops_with_a_checkpoint_if_no_new_main_worker_can_be_admitted(
    obstacle: str | None,
) -> None:
    async def obstruct(run: ScriptRun, member: ScriptMember, step: int) -> None:
        member._session.join_status.find_restart_obstacle = lambda: obstacle

    run = lose_main(obstruct, spoiled=MID_EPOCH, replaced_after=10.0 if obstacle else 0.1)
    stopped, resumed = run.results
    assert (obstacle or "only at the start of an epoch") in str(stopped.stopped_because)
    assert obstacle or "may lack the same state" in str(stopped.stopped_because)
    steps = 2 if obstacle else 3  # the new main worker fails within a step
    assert f"-step{steps}-" in str(stopped.checkpoint)
    assert stopped.main_gaps == resumed.main_gaps == [(1, steps - 1)]


@pytest.mark.parametrize(("spoiled", "last"), [((), 3), (MID_EPOCH, 8)])
def test_run_that_prefers_speed_names_the_steps_without_a_main_worker(
    spoiled: tuple[str, ...], last: int
) -> None:
    run = lose_main(waits_for_main=False, spoiled=spoiled, work=0.05, replaced_after=1.0)
    (result,) = run.results
    assert result.main_gaps[0][0] == 0  # no barrier has shown that step to be complete
    assert result.main_gaps[-1][1] == last


@pytest.mark.parametrize("workers", [3, 4])
def test_remaining_member_soon_replaces_a_main_worker_that_is_lost_with_another_host(
    workers: int,
) -> None:
    times: list[float] = []

    async def kill(run: ScriptRun, member: ScriptMember, step: int) -> None:
        times.append(run.loop.time())
        if step == 2 and not run.faults:
            for peer in member.members[:2]:
                run.crash(peer.name, seconds=1000.0)

    run = train(kill, workers, main_setup=True, in_place=False, recovery_timeout=60.0)
    assert run.sessions == 1
    assert max(later - earlier for earlier, later in pairwise(times)) < 15


@pytest.mark.parametrize("main_setup", [True, False])
def test_main_worker_that_leaves_gracefully_leaves_no_gap(main_setup: bool) -> None:
    async def terminate(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 1 and member.is_main and not run.faults:
            name = member.me.name
            run.disturb(inject(run.cluster, Fault(TERMINATE, 0.0, 100.0, name, name)))

    run = train(terminate, 3, 8, work=0.1, main_setup=main_setup, in_place=False)
    assert kinds(run, "left") == ["left"]
    assert run.results[-1].main_gaps == []


@pytest.mark.parametrize("foresees_end", [True, False])
def test_last_epoch_is_closed_again_if_the_main_worker_is_lost(foresees_end: bool) -> None:
    original = ScriptMember.boundary

    async def boundary(member: ScriptMember, *, checkpoint: bool, place: Any) -> bool:
        """A loop that ends with ``break``, or with its stream, asks for no checkpoint."""
        return await original(member, checkpoint=checkpoint and foresees_end, place=place)

    async def die(run: ScriptRun, member: ScriptMember) -> None:
        if member.is_main and not run.faults:
            await member.saver.finish_upload()
            run.crash(run.loop.running().name)
            await asyncio.sleep(1.0)

    with (
        mock.patch.object(ScriptRun, "before_closing", die),
        mock.patch.object(ScriptMember, "boundary", boundary),
    ):
        assert train(undisturbed).closed == {4}


def test_rollback_starts_another_attempt() -> None:
    assert attempts_of(train(undisturbed, rolls_back_in=2)) == 2


def test_a_resumed_run_still_names_lost_workers_and_why_it_is_inexact() -> None:
    async def disturb(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2:
            member.reports.report_inexact("it has drifted")
        if step == 14:  # the resumed run turns nobody away itself
            run.scenario = replace(run.scenario, spoiled=())

    run = lose_main(disturb, main_setup=False, spoiled=ALWAYS, steps=20, stops_after=16)
    stopped, resumed = run.results
    assert stopped.not_bit_identical == resumed.not_bit_identical == ["it has drifted"]
    assert stopped.turned_away == resumed.turned_away
    (reason,) = resumed.turned_away.values()
    assert "the weights differ" in reason


def test_an_idle_gpu_is_a_problem_of_health() -> None:
    problems: list[Problem] = []

    async def look(run: ScriptRun, _: ScriptMember, step: int) -> None:
        await asyncio.sleep(1)
        assert run.cluster.host.peer is not None
        problems[:] = run.cluster.host.peer.health.problems()

    on_cpu = Description(framework="simulation", idle_gpu="its driver is old")
    with mock.patch.object(ScriptScenario, "description", return_value=on_cpu):
        train(look, workers=1)
    (problem,) = problems
    assert problem["kind"] == "idle_gpu"
    assert "its driver is old" in problem["message"]
