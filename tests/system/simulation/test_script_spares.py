"""A script's spares leave and return without a lost step, and the main role moves without a gap.

The simulator checks the weights, the main worker's files, and that nobody is evicted without a fault.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any
from unittest import mock

import pytest

from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.messages import ScriptEnd
from paramserver.errors import NotReady
from paramserver.rpc import ConnectionPool
from paramserver.scheduler.messages import PlanState, Speed
from tests.harness.simulation.runner import simulate_scenario
from tests.harness.simulation.scripts.launcher import LaunchedWorker
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.scenario import (
    MAIN,
    MID_EPOCH,
    OTHERS,
    SHARD,
    WORKER,
    ScriptScenario,
)
from tests.harness.simulation.scripts.script import State
from tests.harness.simulation.scripts.worker import current_worker

LAST = 11


@dataclass
class History:
    """A finished run, and what its main worker has seen in each step."""

    run: ScriptRun = field(init=False)
    main: dict[int, str] = field(default_factory=dict)
    members: dict[int, int] = field(default_factory=dict)
    times: dict[int, float] = field(default_factory=dict)
    is_switching: dict[int, bool] = field(default_factory=dict)
    required: frozenset[str] = frozenset()
    speeds: list[Speed | None] = field(default_factory=list)

    @property
    def messages(self) -> str:
        assert self.run.state is not None
        return "\n".join(str(event.get("message")) for event in self.run.state["events"])

    @property
    def exits(self) -> list[ScriptEnd | None]:
        workers = [peer.current for peer in self.run.peers if isinstance(peer, LaunchedWorker)]
        return [worker.peer.dismissal for worker in workers if worker is not None]


def train(on_step: Callable[[ScriptRun, int], None] = lambda *_: None, **changes: Any) -> History:
    history = History()
    scenario = ScriptScenario((SHARD, WORKER, WORKER), LAST + 1, 0.1, min_workers=2, limits=())

    async def before_collective(run: ScriptRun, member: ScriptMember, state: State) -> str:
        scheduler = run.scheduler_state
        if member.is_main and scheduler is not None:
            history.run = run
            history.main[state.step] = member.me.name
            history.members[state.step] = len(member.members)
            history.times[state.step] = run.loop.time()
            history.is_switching[state.step] = scheduler.is_switching
            history.required = scheduler.required_workers
            history.speeds = [worker.speed for worker in scheduler.workers.in_use]
            on_step(run, state.step)
        return f"step {state.step}"

    with mock.patch.object(ScriptRun, "before_collective", before_collective):
        assert simulate_scenario(replace(scenario, **changes), 0).failure is None
    return history


def test_spare_waits_in_silence_and_ends_with_the_run() -> None:
    history = train(spares=((1, (OTHERS,)),))
    assert (history.members[1], history.members[LAST]) == (2, 1)
    assert (history.is_switching[2], history.is_switching[LAST]) == (True, False)
    assert history.run.events["previews"] == history.run.events["takeovers"] == 0
    assert "evicted" not in history.messages
    assert history.exits == [ScriptEnd(0)] * 2


@pytest.mark.parametrize("spare", [MAIN, OTHERS])
def test_spare_of_local_steps_leaves_a_boundary_sooner(spare: str) -> None:
    def steps_with_both(*, at_once: bool) -> int:
        members = train(spares=((1, (spare,)),), switches_at_once=at_once).members
        return [*members.values()].count(2)

    assert steps_with_both(at_once=True) == steps_with_both(at_once=False) - 1


def test_spare_returns() -> None:
    history = train(spares=((0, (OTHERS,)), (5, ())))
    assert (history.members[5], history.members[LAST]) == (1, 2)


@pytest.mark.parametrize(
    "script",
    [
        {},
        {"main_setup": True},
        {"claims_main": True},
        {"main_setup": True, "waits_for_main": False},
    ],
    ids=str,
)
def test_main_role_moves_before_its_worker_leaves(script: dict[str, Any]) -> None:
    with mock.patch("nodes.frameworks.project.service.echo") as warn_of_lost_files:
        history = train(spares=((1, (MAIN,)),), in_place=False, **script)
    warn_of_lost_files.assert_not_called()
    assert history.main[LAST] != history.main[0]
    assert history.members[LAST] == 1
    assert history.run.events["set-ups"] == (2 if script else 0)


def test_role_returns_if_the_new_main_worker_is_not_admitted() -> None:
    history = train(spares=((0, (MAIN,)),), in_place=False, main_setup=True, spoiled=MID_EPOCH)
    assert history.run.events["rejected newcomers"] == 1
    assert history.required == {history.main[0]} == {history.main[LAST]}
    assert history.members[LAST] == 2


@pytest.mark.parametrize("spare", [MAIN, OTHERS])
def test_worker_with_edited_code_does_not_restart(spare: str) -> None:
    def describe_edit(_: object) -> str | None:
        member = current_worker.get().member
        return None if member is None or member.is_main else "train.py has changed"

    code = "tests.harness.simulation.scripts.worker._UneditedCode"
    with mock.patch(f"{code}.describe_edit", describe_edit):
        history = train(spares=((1, (spare,)),), main_setup=True)
    assert history.run.events["joins"] == 1
    assert history.members[LAST] == 2
    assert "train.py has changed" in history.messages


def test_role_does_not_move_to_a_worker_whose_files_would_be_stranded() -> None:
    def start_by_hand(run: ScriptRun, _: int) -> None:
        for peer in run.peers:
            if isinstance(peer, LaunchedWorker) and peer.current is not None:
                peer.current.peer.join_status.delivers_files = False

    history = train(start_by_hand, spares=((4, (MAIN,)),))
    assert history.required == {history.main[0]} == {history.main[LAST]}


@pytest.mark.parametrize("claims_main", [False, True])
def test_spare_soon_continues_from_the_checkpoint(claims_main: bool) -> None:
    history = train(
        spares=((0, (OTHERS,)),), kills_main_in=8, replaced_after=100.0, claims_main=claims_main
    )
    assert history.main[LAST] != history.main[0]
    assert history.run.results[0].restarts == 1
    assert history.times[LAST] - history.times[0] < 10


def test_worker_without_a_share_reports_its_own_time() -> None:
    async def validate(_: ScriptRun, member: ScriptMember) -> None:
        await asyncio.sleep(0 if member.is_main else 1)

    with mock.patch.object(ScriptRun, "before_closing", validate):
        speeds = train(microbatches=1, steps=24).speeds
    idle, busy = sorted(speed for speed in speeds if speed is not None)
    assert idle.example == 0
    assert idle.periodic == pytest.approx(0.25, rel=0.2)
    assert max(busy.periodic, busy.fixed, idle.fixed) < 0.01
    assert idle.payload > 0


def test_worker_that_misses_the_end_of_the_run_does_not_restart() -> None:
    send = ConnectionPool.request

    async def request(*arguments: Any, **options: Any) -> Any:
        reply = await send(*arguments, **options)
        if isinstance(reply, PlanState) and reply.status == "done":
            raise NotReady("the reply was lost")
        return reply

    restart = "tests.harness.simulation.scripts.worker.WorkerProcess.execute_again"
    with mock.patch.object(ConnectionPool, "request", request), mock.patch(restart) as restarted:
        history = train(steps=4, work=1.0)
    restarted.assert_not_called()
    assert history.exits == [ScriptEnd(0)] * 2
