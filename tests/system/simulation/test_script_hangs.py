"""A worker that hangs is restarted, and no other. The simulator's invariants check the model."""

from __future__ import annotations

import asyncio
from typing import Any, get_args

import pytest

from nodes.frameworks.member.member import ScriptMember
from nodes.frameworks.worker import peer as worker_peer
from nodes.frameworks.worker.process import _Process
from paramserver.checkpoint import load_latest
from paramserver.rpc import ConnectionPool
from paramserver.scheduler.messages import AwaitPlan
from tests.harness.simulation.scripts.invariants import ScriptInvariants
from tests.harness.simulation.scripts.run import ScriptRun
from tests.harness.simulation.scripts.scenario import HangPlace
from tests.harness.simulation.scripts.threads import sleep
from tests.harness.simulation.scripts.worker import current_worker
from tests.system.simulation.test_scripts import kinds, train, undisturbed


def restarts(run: ScriptRun) -> int:
    return sum(peer.starts - 1 for peer in run.peers if peer.worker)


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("place", get_args(HangPlace))
def test_hung_worker_is_restarted(place: HangPlace, workers: int) -> None:
    run = train(undisturbed, workers, steps=8, hangs_in=place, progress_timeout=5.0)
    assert (run.events["hangs"], run.sessions) == (1, 1)
    assert restarts(run) == 1 or place == "end"  # which a new attempt repeats


def test_workers_that_hang_together_are_named_and_restarted() -> None:
    problems = []

    async def hang(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2 and member.spec.attempt == 1:
            run.disturb(asyncio.sleep(0))
            await asyncio.sleep(5)
            assert run.cluster.host.peer is not None
            problems.extend(run.cluster.host.peer.health.problems())
            await asyncio.Event().wait()

    run = train(hang, progress_timeout=6.0)
    assert (run.sessions, restarts(run)) == (1, 2)
    assert len({one["message"] for one in problems if one["kind"] == "no_progress"}) == 2


@pytest.mark.parametrize("workers", [1, 2])
def test_second_expiry_ends_the_run_with_a_checkpoint(
    workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = []

    def record(invariants: ScriptInvariants, error: Exception) -> None:
        failures.append((str(error), load_latest(invariants._run.output).step))

    monkeypatch.setattr(ScriptInvariants, "check_failure", record)
    train(undisturbed, workers, steps=8, hangs_in="validation", hangs=2, progress_timeout=5.0)
    ((error, step),) = failures
    assert "cluster.progress_timeout" in error
    assert step >= 4


def test_hangs_at_one_line_with_long_training_between_them_are_both_survived() -> None:
    hung = set()

    async def hang(run: ScriptRun, member: ScriptMember, step: int) -> None:
        await asyncio.sleep(2)
        if step in (1, 7) and step not in hung:
            hung.add(step)
            run.disturb(asyncio.sleep(0))
            await asyncio.Event().wait()

    run = train(hang, 1, steps=8, progress_timeout=6.0)
    assert (run.sessions, restarts(run)) == (1, 2)


@pytest.mark.parametrize("holds_gil", [False, True])
def test_stop_does_not_wait_for_the_progress_timeout(holds_gil: bool) -> None:
    async def hang(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2 and run.sessions == 1:
            await asyncio.sleep(1)
            if holds_gil:
                run.loop.freeze(run.loop.running())
            await asyncio.Event().wait()

    run = train(hang, 1, stops_after=2, recovery_timeout=21.0)
    assert [one.status for one in run.results] == ["stopped", "done"]


def test_recompilation_outlasts_the_limit_of_a_microbatch(monkeypatch: pytest.MonkeyPatch) -> None:
    async def recompile(run: ScriptRun, member: ScriptMember, step: int) -> None:
        if step == 2 and not member.is_main:
            member._session.set_activity("computing")
            await asyncio.sleep(12)

    monkeypatch.setattr(worker_peer, "is_compiling", lambda: True)
    assert not kinds(train(recompile, recovery_timeout=5.0), "evicted")


@pytest.mark.parametrize("is_member", [True, False], ids=["member", "newcomer"])
def test_late_request_for_the_plan_restarts_no_worker_of_a_completed_run(
    is_member: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = ConnectionPool.request
    late = []

    async def request(pool: ConnectionPool, to: str, message: Any, *args: Any, **keys: Any) -> Any:
        reply = await send(pool, to, message, *args, **keys)
        if isinstance(message, AwaitPlan) and reply.status == "done" and message.worker == "peer-2":
            peer = current_worker.get().launched.peer
            assert peer is not None
            await peer.view.changes.until(lambda: not peer.view.map.runs, 10)
            late.append(message)
            return await send(pool, to, message, *args, **keys)
        return reply

    exit_now = _Process._at_exit

    def exit_slowly(process: _Process) -> None:
        sleep(3)
        exit_now(process)

    monkeypatch.setattr(ConnectionPool, "request", request)
    monkeypatch.setattr(_Process, "_at_exit", exit_slowly)
    seek = 0.0 if is_member else 100.0
    run = train(undisturbed, steps=8, work=0.3, min_workers=1, joins=((1.0, "peer-2"),), seek=seek)
    assert late
    assert not restarts(run)
