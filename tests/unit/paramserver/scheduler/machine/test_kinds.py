"""Each kind of run has its own requests and saved progress, and neither blames a worker for a shard."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.config import RunSpec, ScriptRunSpec
from paramserver.errors import BadCheckpoint, Rejected
from paramserver.scheduler import messages
from paramserver.scheduler.machine.events import Event, Query, Tick
from paramserver.scheduler.machine.kinds import machine_for, new_run, read_progress
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import MemberProgress, ScriptRecord
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import A, B, apply_event, report, request_work, spec, start_run, tick

TABLE = spec()
SCRIPT = ScriptRunSpec(name="run", microbatches=2)
STARTING = MemberProgress(0, 0, 0, 0, "script", 0.0, 0.0, 0.0, False, None, [])


@pytest.mark.parametrize(
    ("kind", "event"),
    [
        (TABLE, report(A, member=STARTING)),
        (SCRIPT, report(A, wants_work=True)),
        (SCRIPT, messages.RequestPull("run", *A, 0)),
        (SCRIPT, messages.BestModelSaved("run", 1)),
        (SCRIPT, messages.SolverStepDone("run", 0, False, False)),
    ],
)
def test_event_for_the_other_kind_is_rejected_and_changes_nothing(
    kind: RunSpec, event: Event
) -> None:
    run = new_run(kind, 0.0)
    with pytest.raises(Rejected):
        apply_event(run, event, 0.0)
    run.commands = 0
    assert dumps(run) == dumps(new_run(kind, 0.0))


@pytest.mark.parametrize(
    ("kind", "query"),
    [
        (TABLE, messages.AwaitPlan("run", *A, [])),
        (SCRIPT, messages.AwaitStep("run", 0)),
        (SCRIPT, messages.AwaitSnapshot("run", 0)),
        (SCRIPT, messages.FetchEvalStats("run", 0, 0)),
    ],
)
def test_query_for_the_other_kind_is_rejected(kind: RunSpec, query: Query) -> None:
    with pytest.raises(Rejected, match=type(query).__name__):
        machine_for(kind).query(new_run(kind, 0.0), query)


@pytest.mark.parametrize(("kind", "other"), [(TABLE, SCRIPT), (SCRIPT, TABLE)])
def test_progress_of_the_other_kind_is_rejected(kind: RunSpec, other: RunSpec) -> None:
    state = new_run(kind, 0.0).progress(0.0)
    assert read_progress(state, kind).to_dict() == state
    with pytest.raises(BadCheckpoint):
        read_progress(state, other)
    with pytest.raises(BadCheckpoint):
        read_progress({**state, "unknown": 1}, kind)


def test_resumed_script_shows_what_it_had_reported() -> None:
    records = [
        ScriptRecord("step", 0, examples=12, metrics={"loss": 2.0}, learning_rate=0.5),
        ScriptRecord("epoch", 1, epoch=1, metrics={"loss": 2.0}),
        ScriptRecord("validation", 1, metrics={"f1": 0.25}),
    ]
    run = ScriptRun(SCRIPT, 0.0)
    apply_event(run, report(A, member=STARTING), 0.0)
    apply_event(run, report(A, member=STARTING._replace(records=records, length=(3, 3))), 1.0)
    resumed = ScriptRun(SCRIPT.model_copy(update={"resumed": True}), 0.0)
    apply_event(resumed, messages.ResumeRun("run", run.progress(1.0), 1), 1.0)
    expected = {
        "phase": "train",
        "step": 1,
        "final_step": 1,
        "batch_size": 12,
        "microbatches": 2,
        "total_examples": 36,
        "total_epochs": 3,
        "learning_rate": 0.5,
        "loss": 2.0,
        "seconds": 1.0,
        "validation": {"last": {"epoch": 1, "steps": 1, "metrics": {"f1": 0.25}}, "best": None},
    }
    for copy in (run, resumed, loads(ScriptRun, dumps(run), SCRIPT)):
        document: Any = describe(copy, 1.0)
        assert {key: document[key] for key in expected} == expected


def assert_evicted_only_if_the_shards_respond(run: BaseRun, now: float) -> None:
    apply_event(run, Tick(shards_in_doubt=True), now)
    assert set(run.workers.active) == {A, B}
    assert run.has_stalled_worker
    assert tick(run, now) == [B]
    assert not run.has_stalled_worker


def test_straggler_is_spared_while_the_shards_are_in_doubt() -> None:
    run = TableRun(spec("asp", microbatches=1, examples=16, epochs=1), 0.0)
    start_run(run, A, B)
    assert request_work(run, B, 0.0) is not None
    assert request_work(run, A, 20.0) is None
    apply_event(run, report(B), 20.0)
    assert_evicted_only_if_the_shards_respond(run, 20.0)


def test_failing_member_is_spared_while_the_shards_are_in_doubt() -> None:
    run = ScriptRun(SCRIPT, 0.0)
    for who in (A, B):
        apply_event(run, report(who, member=STARTING), 0.0)
    plan = run.group.plan
    assert plan is not None
    waiting = STARTING._replace(generation=plan.generation, activity="waiting", seconds=20.0)
    published = waiting._replace(published=plan, published_at="prepare")
    apply_event(run, report(A, member=published), 20.0)
    apply_event(run, report(B, member=waiting._replace(failing=20.0)), 20.0)
    assert_evicted_only_if_the_shards_respond(run, 20.0)
