"""A worker that accepts no connections is the last choice as a script's main worker."""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.config import ScriptRunSpec, tunneled_host
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.messages import MemberProgress
from tests.harness.runs import A, B, apply_event, report

LAPTOP = PeerId("laptop", 1)


def arrive(run: ScriptRun, peer: PeerId, now: float = 0.0) -> None:
    progress = MemberProgress(0, 0, 0, 0, "script", 0.0, 0.0, 0.0, False, None, [])
    host = tunneled_host(peer.name) if peer == LAPTOP else peer.name
    apply_event(run, report(peer, member=progress, host=host), now)


def test_a_laptop_that_arrives_first_is_the_last_in_the_succession() -> None:
    run = ScriptRun(ScriptRunSpec(name="run", min_workers=3), 0.0)
    for peer in (LAPTOP, A, B):
        arrive(run, peer)
    assert (run.group.plan.main, run.group.plan.members) == (A, [A, B, LAPTOP])


def test_a_laptop_waits_for_a_starting_worker_but_not_forever() -> None:
    run = ScriptRun(ScriptRunSpec(name="run"), 0.0)
    for now in (0.0, run.spec.timeout):
        assert run.group.plan is None
        run.workers.record_preparing(A, "starting", now)
        arrive(run, LAPTOP, now)
    assert run.group.plan.main == LAPTOP
