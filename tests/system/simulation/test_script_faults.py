"""A script's run outlasts lost hosts and a deposed main worker.

The simulator's invariants check the outcome. Each test makes sure that its fault has struck.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest

from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.messages import RegisterState
from nodes.frameworks.project import sharing
from nodes.frameworks.project.messages import ReturnFiles
from tests.harness.simulation.runner import simulate_scenario
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.scenario import (
    LIMITS,
    SHARD,
    SMALL_WINDOW,
    WORKER,
    HostLoss,
    ScriptScenario,
)
from tests.harness.simulation.scripts.worker import current_worker


def events_of(hosts: str, /, **changes: Any) -> dict[str, int]:
    """Simulate a shard and a worker on each host, which has a letter as its name."""
    scenario = ScriptScenario(
        (SHARD, WORKER) * len(hosts),
        steps=8,
        work=0.2,
        min_workers=len(hosts),
        in_place=False,
        hosts=tuple(sorted(2 * hosts)),
        limits=(),
    )
    result = simulate_scenario(replace(scenario, **changes), 0)
    assert result.failure is None, result.failure
    return result.events


@pytest.mark.parametrize("is_silent", [False, True], ids=["kill", "power loss"])
@pytest.mark.parametrize("lost", [*combinations("abc", 2)], ids="".join)
def test_any_one_host_carries_the_run_on(lost: tuple[str, ...], is_silent: bool) -> None:
    events = events_of("abc", uses_main=False, losses=(HostLoss(5, 0.02, lost, is_silent),))
    assert events["harmless losses"] == 1


@pytest.mark.parametrize("microbatches", [None, 5])
@pytest.mark.parametrize("only", [WORKER, SHARD, None], ids=["worker", "aggregator", "host"])
def test_hosts_with_several_workers_lose_no_step(
    only: tuple[bool, bool] | None, microbatches: int | None
) -> None:
    events = events_of(
        "ab",
        members=(SHARD, SHARD, *[WORKER] * 5),
        hosts=tuple("ababaab"),
        min_workers=5,
        microbatches=microbatches,
        mixes_types=True,
        uses_main=False,
        steps=4,
        limits=(*LIMITS, SMALL_WINDOW),
        losses=(HostLoss(2, 0.1, ("a",), is_silent=False, only=only),),
    )
    assert events["aggregated chunks"]
    assert events["harmless losses"] == 1


@pytest.mark.parametrize("writes_file", [False, True])
def test_end_of_a_script_without_is_main_is_repeated_only_to_return_its_files(
    writes_file: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = set()

    async def close(run: ScriptRun, member: ScriptMember) -> None:
        attempts.add(member.spec.attempt)
        if writes_file:
            current_worker.get().locate("model.pt").touch()
        if member.is_main and not run.faults:
            run.crash(member.me.name, at=0.1)
            await member.ended()

    monkeypatch.setattr(ScriptRun, "before_closing", close)
    events_of("ab", steps=4, uses_main=False)
    assert attempts == ({1, 2} if writes_file else {1})


def test_script_without_files_is_done_although_its_main_worker_never_exits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runs = []
    end = ScriptMember.end

    async def remember(run: ScriptRun, member: ScriptMember) -> None:
        runs.append(run)

    async def die_or_end(member: ScriptMember, *, needs_main: bool) -> None:
        if member.is_main and not runs[0].faults:
            runs[0].crash(member.me.name, at=0.1)
            await member.ended()
        await end(member, needs_main=needs_main)

    monkeypatch.setattr(ScriptRun, "before_closing", remember)
    monkeypatch.setattr(ScriptMember, "end", die_or_end)
    events_of("ab", steps=4, uses_main=False)
    assert runs[0].faults
    assert [(one.status, one.restarts) for one in runs[0].results] == [("done", 0)]


def test_late_host_does_not_wait_long_for_the_preview_of_a_silent_worker() -> None:
    # The patience with a sole worker would outlast the simulation.
    loss = HostLoss(2, 0.0, ("a",), is_silent=True)
    joins = ((3.0, "peer-2"), (3.0, "peer-3"))
    events = events_of("ab", min_workers=1, joins=joins, losses=(loss,))
    assert events["losses of all confirmed workers"] == 1


def test_run_that_has_lost_a_slice_resumes_with_the_remaining_host() -> None:
    loss = HostLoss(7, 0.02, ("a",), is_silent=True)
    events = events_of("ab", has_rows=True, replicas=1, recovery_timeout=5.0, losses=(loss,))
    assert (events["losses of a slice"], events["resumes"]) == (1, 1)


@pytest.mark.parametrize(("request_", "at_end"), [(RegisterState, True), (ReturnFiles, False)])
def test_deposed_main_worker_is_fenced(request_: type, at_end: bool) -> None:
    events = events_of("ab", deposes_main_in=2, deposed_before=request_, wakes_at_end=at_end)
    assert events["fenced requests"]


def test_remaining_members_and_newcomers_have_the_files_of_each_barrier() -> None:
    events = events_of("abc", has_barriers=True, kills_main_in=2, replaced_after=0.1, steps=12)
    assert events["barriers"] > 12
    assert events["joins"]


def test_a_long_transfer_at_a_barrier_evicts_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch = sharing._fetch
    delays = [60.0]  # a worker that hangs is evicted after ten times the recovery timeout

    async def fetch_slowly(copy: Any, client: Any, at_barrier: bool) -> None:
        member = current_worker.get().member
        if delays and at_barrier and member is not None and not member.is_main:
            await asyncio.sleep(delays.pop())
        await fetch(copy, client, at_barrier)

    monkeypatch.setattr(sharing, "_fetch", fetch_slowly)
    assert events_of("ab", has_barriers=True, steps=4, recovery_timeout=4.0)["barriers"] == 2 * 4
    assert not delays
