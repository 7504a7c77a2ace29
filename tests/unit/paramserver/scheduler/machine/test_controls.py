"""An operator sets the learning rate, and disables and enables workers."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import Phase, PretrainedLayer
from paramserver.config.spec.table import TableSpec
from paramserver.errors import NotReady, Rejected
from paramserver.scheduler.machine.instructions import Assign, Respond
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Ack,
    Calibrate,
    Evaluate,
    Heartbeat,
    Leave,
    ResumeRun,
    SetLearningRate,
    SetWorkerEnabled,
    StepPlan,
    StopRun,
    TrainRange,
)
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import (
    A,
    B,
    apply_event,
    microbatches_in,
    plan_of,
    report,
    request_work,
    results_for,
    spec,
    start_run,
    tick,
)

DISABLE_B = SetWorkerEnabled("run", "b", False)
ENABLE_B = SetWorkerEnabled("run", "b", True)


def started(consistency: str = "bsp", **other: Any) -> TableRun:
    run = TableRun(spec(consistency, microbatches=4 if consistency == "bsp" else 1, **other), 0.0)
    start_run(run, A, B)
    return run


def work_once(run: TableRun, who: PeerId) -> None:
    work = request_work(run, who, 0.0)
    assert work is not None
    apply_event(run, report(who, **results_for(work)), 0.0)


def events(run: TableRun, kind: str) -> list[Any]:
    return [event for event in run.journal.dump() if event["kind"] == kind]


def test_rate_starts_at_the_first_unassigned_step() -> None:
    run = started()
    first = run.step.horizon
    for _ in range(3):  # with retries
        apply_event(run, SetLearningRate("run", 0.5), 0.0)
        work_once(run, A)
        work_once(run, B)
    (event,) = events(run, "learning_rate")
    assert (event["learning_rate"], event["first_step"]) == (0.5, first)
    assert run.step.number > first > 0
    rates = describe(run, 0.0)["curves"]["training"]["learning_rate"]
    assert rates == [0.1] * first + [0.5] * (run.step.number - first)
    assert {window.learning_rate for window, _ in plan_of(run, A).windows} == {0.5}


def test_rate_starts_with_the_next_assignment_also_if_it_is_reserved() -> None:
    run = started("asp")
    apply_event(run, SetLearningRate("run", 0.5), 0.0)
    assignment = request_work(run, A, 0.0)
    (reply,) = apply_event(run, report(A, reserve=True), 0.0)
    assert isinstance(reply, Respond)
    for work in (assignment, reply.message):
        assert isinstance(work, TrainRange)
        assert work.learning_rate == 0.5
    assert describe(run, 0.0)["learning_rate"] == 0.5


def test_rate_is_refused_where_no_optimizer_trains_the_whole_model() -> None:
    change = SetLearningRate("run", 0.5)
    with pytest.raises(NotReady, match="not training"):
        apply_event(TableRun(spec(), 0.0), change, 0.0)
    with pytest.raises(NotReady, match="during pretraining"):
        apply_event(started(pretraining=(PretrainedLayer(name="0", epochs=1),)), change, 0.0)
    solver = TableSpec(size=10, consistency="bsp", microbatches=4, combine="solver")
    with pytest.raises(Rejected, match=r"train\.solver"):
        apply_event(started(table=solver), change, 0.0)


def test_disabled_worker_gives_up_its_microbatches_until_it_is_enabled() -> None:
    run = started()
    assert plan_of(run, B).windows
    for _ in range(2):  # a retry
        apply_event(run, DISABLE_B, 0.0)
    assert microbatches_in(plan_of(run, A), 0) == [0, 1, 2, 3]
    work_once(run, A)
    assert not plan_of(run, B).windows
    assert request_work(run, B, 0.0) is None
    state = describe(run, 0.0)
    assert (state["disabled"], list(state["workers"])) == (["b"], ["a", "b"])
    (assigned,) = (one for one in apply_event(run, ENABLE_B, 0.0) if isinstance(one, Assign))
    assert isinstance(assigned.work, Calibrate)
    assert [len(events(run, kind)) for kind in ("disabled", "enabled")] == [1, 1]


@pytest.mark.parametrize("consistency", ["ssp", "asp"])
def test_assignment_of_a_disabled_worker_ends_with_its_next_push(consistency: str) -> None:
    run = started(consistency, test_examples=0)
    assignment = request_work(run, B, 0.0)
    apply_event(run, report(B, reserve=True), 0.0)
    apply_event(run, DISABLE_B, 0.0)
    assert not run.ranges.queue.requeued, "a push may be in flight"
    assert Respond(Ack(revoked=True)) in apply_event(
        run, report(B, reserve=True, **results_for(assignment)), 0.0
    )
    assert request_work(run, B, 0.0) is None
    while not run.finished:
        work_once(run, A)
    assert (run.status, run.statistics.examples, run.statistics.repeated_examples) == (
        "done",
        200,
        0,
    )
    assert run.workers.active[B].examples == 16


def test_evaluation_range_is_reassigned() -> None:
    run = started("asp")
    while run.phase is Phase.TRAIN:
        work_once(run, A)
    assert isinstance(request_work(run, B, 0.0), Evaluate)
    apply_event(run, DISABLE_B, 0.0)
    assert request_work(run, B, 0.0) is None
    work_once(run, A)
    assert run.status == "done"


def test_idle_disabled_worker_makes_no_straggler_of_a_slow_one() -> None:
    run = started("asp")
    apply_event(run, DISABLE_B, 0.0)
    assert request_work(run, A, 0.0) is not None
    assert request_work(run, B, 0.0) is None
    for who in (A, B):
        apply_event(run, Heartbeat("run", *who), 100.0)
    assert tick(run, 100.0) == []


def test_unknown_and_last_workers_are_refused() -> None:
    run = started()
    with pytest.raises(Rejected, match="has no worker 'c'"):
        apply_event(run, SetWorkerEnabled("run", "c", False), 0.0)
    apply_event(run, DISABLE_B, 0.0)
    with pytest.raises(Rejected, match=r"disable a: .* no other"):
        apply_event(run, SetWorkerEnabled("run", "a", False), 0.0)


def only_disabled_left() -> TableRun:
    run = started()
    apply_event(run, DISABLE_B, 0.0)
    apply_event(run, Leave("run", *A), 100.0)
    apply_event(run, Heartbeat("run", *B), 150.0)
    tick(run, 150.0)
    assert "workers.b.enabled=true" in str(describe(run, 150.0)["waits_for"])
    return run


def test_run_with_only_disabled_workers_continues_stops_or_times_out() -> None:
    apply_event(run := only_disabled_left(), ENABLE_B, 150.0)
    assert isinstance(request_work(run, B, 150.0), StepPlan)
    apply_event(run := only_disabled_left(), StopRun("run", "asked"), 150.0)
    assert run.status == "stopped"
    apply_event(run := only_disabled_left(), Heartbeat("run", *B), 161.0)
    tick(run, 161.0)
    assert "b: disabled" in str(run.error)


@pytest.mark.parametrize("consistency", ["bsp", "asp"])
def test_settings_survive_failover_resume_and_a_restarted_worker(consistency: str) -> None:
    run = started(consistency)
    apply_event(run, DISABLE_B, 0.0)
    apply_event(run, SetLearningRate("run", 0.5), 0.0)
    replica = loads(TableRun, dumps(run), run.spec)
    resumed = TableRun(run.spec.model_copy(update={"resumed": True}), 0.0)
    apply_event(resumed, ResumeRun("run", replica.progress(0.0), 0), 0.0)
    assert request_work(resumed, PeerId("b", 2), 0.0) is None
    work = request_work(resumed, A, 0.0)
    assert isinstance(work, StepPlan | TrainRange)
    assert (work.windows[0].window if isinstance(work, StepPlan) else work).learning_rate == 0.5
    assert describe(resumed, 0.0)["learning_rate"] == 0.5
