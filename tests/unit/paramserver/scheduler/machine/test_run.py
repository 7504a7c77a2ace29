"""A run's assignments, counts and evictions, driven with explicit timestamps."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.base.identity import PeerId
from paramserver.config.spec.run import Phase
from paramserver.config.spec.window import Window
from paramserver.errors import Evicted, SlicesLost
from paramserver.scheduler.machine.events import Tick
from paramserver.scheduler.machine.instructions import PermitPull, Respond
from paramserver.scheduler.machine.kinds import TABLE_MACHINE
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Ack,
    Calibrate,
    Finished,
    Heartbeat,
    InitWeights,
    RequestPull,
    SnapshotAt,
    StepPlan,
    StepProgress,
    TrainRange,
)
from tests.harness.runs import (
    SPEED,
    SUMS,
    A,
    B,
    apply_event,
    metrics_of,
    plan_of,
    report,
    request_pull,
    request_work,
    results_for,
    spec,
    start_run,
    tick,
    waits_at,
)


def test_weight_initialization_is_reassigned_after_eviction() -> None:
    run = TableRun(spec(), 0.0)
    apply_event(run, report(A), 0.0)
    apply_event(run, report(B), 0.0)
    assert request_work(run, A, 0.0) == InitWeights(0)
    assert request_work(run, B, 0.0) is None
    assert request_work(run, A, 0.0) == InitWeights(0), "a lost reply is repeated"
    run.evict(A, "gone", 0.0)
    assert request_work(run, B, 0.0) == InitWeights(0)


@pytest.mark.parametrize("incarnation", [0, 2])
def test_worker_that_joins_later_replaces_its_namesake_without_a_ban(incarnation: int) -> None:
    """The later report may be a delayed one of a dead process, so the other must be able to rejoin."""
    run = TableRun(spec(), 0.0)
    other = PeerId(A.name, incarnation)
    apply_event(run, report(A), 0.0)
    apply_event(run, report(other), 0.0)
    with pytest.raises(Evicted, match="replaced") as caught:
        apply_event(run, report(A), 0.0)
    assert (type(caught.value), [*run.workers.active]) == (Evicted, [other])


def test_microbatches_are_shared_and_reassigned_after_eviction() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A, B)
    window = Window(step=0, epoch=0, start=0, stop=32, stride=16, microbatches=4)
    first = request_work(run, A, 0.0)
    second = request_work(run, B, 0.0)
    assert isinstance(first, StepPlan)
    assert isinstance(second, StepPlan)
    assert (first.windows, second.windows) == ([(window, [(0, 2)])], [(window, [(2, 4)])])
    assert Respond(Ack()) in apply_event(run, report(A, **waits_at(first, 0)), 0.0)
    run.evict(B, "gone", 0.0)
    both = plan_of(run, A)
    assert both.windows == [(window, [(0, 2), (2, 4)])]
    assert Respond(both) in apply_event(run, report(A, **waits_at(first, 0)), 0.0)
    apply_event(run, report(A, **waits_at(both, 0, committed=1)), 0.0)
    assert run.step.number == 1
    assert run.statistics.examples == run.step.epoch_sums.examples == 16
    with pytest.raises(Evicted, match="gone"):
        apply_event(run, report(B), 0.0)


def test_superseded_snapshot_is_unavailable() -> None:
    run = TableRun(spec(microbatches=1), 0.0)
    start_run(run, A)
    step = run.request_snapshot(2)
    later = run.request_snapshot(3)
    for _ in range(2):
        assert run.snapshot_at(step) is None
        apply_event(run, report(A, **results_for(request_work(run, A, 0.0))), 0.0)
    assert run.snapshot_at(step) == SnapshotAt(step=step, state=None, unavailable=True)
    assert run.snapshot_at(later) is None


def test_joining_worker_does_not_take_the_only_microbatch() -> None:
    run = TableRun(spec(microbatches=1), 0.0)
    start_run(run, B)
    calibration = request_work(run, A, 0.0)
    assert isinstance(calibration, Calibrate)
    apply_event(run, report(A, **results_for(calibration)), 0.0)
    for _ in range(4):
        apply_event(run, report(B, **results_for(request_work(run, B, 0.0))), 0.0)
        assert request_work(run, A, 0.0) is None
    assert run.step.number == 4


def test_assignment_is_reassigned_only_after_fencing() -> None:
    run = TableRun(spec("asp", microbatches=1), 0.0)
    start_run(run, A, B)
    mine = request_work(run, A, 0.0)
    assert mine == TrainRange(
        assignment=1, epoch=0, start=0, stop=16, batch_size=16, step=0, workers=2
    )
    run.evict(A, "gone", 0.0)
    assert list(run.ranges.withheld) == [A]
    other = request_work(run, B, 0.0)
    assert isinstance(other, TrainRange)
    assert other.start == 16
    run.confirm_eviction(A, 0)
    assert run.statistics.repeated_examples == 16
    apply_event(run, report(B, ranges=[(other.assignment, 32, 16, SUMS)]), 0.0)
    again = request_work(run, B, 0.0)
    assert isinstance(again, TrainRange)
    assert (again.start, again.stop) == (0, 16)


def test_unaccepted_push_is_not_counted_as_repeated() -> None:
    run = TableRun(spec("asp", microbatches=1), 0.0)
    start_run(run, A, B)
    request_work(run, A, 0.0)
    run.evict(A, "gone", 0.0)
    run.confirm_eviction(A, -1)
    assert run.statistics.repeated_examples == 0


def test_ssp_bound_considers_only_assignment_holders() -> None:
    run = TableRun(spec("ssp", microbatches=1, staleness=2), 0.0)
    start_run(run, A, B)
    fast = request_work(run, A, 0.0)
    slow = request_work(run, B, 0.0)
    assert isinstance(fast, TrainRange)
    assert isinstance(slow, TrainRange)
    assert request_pull(run, A, 2, 0.0) == 0
    assert request_pull(run, A, 3, 0.0) is None
    run.evict(B, "gone", 0.0)
    assert request_pull(run, A, 2, 0.0) == 0
    assert request_pull(run, A, 3, 0.0) is None, "its own iterations count too"
    apply_event(run, report(A, ranges=[(fast.assignment, 16, 16, SUMS)]), 0.0)
    assert request_pull(run, A, 3, 0.0) == 3, "without an assignment there is nothing to wait for"
    assert run.statistics.max_lead == 2


def test_disconnect_shortens_the_heartbeat_timeout() -> None:
    run = TableRun(spec(timeout=10.0), 0.0)
    start_run(run, A, B)
    run.workers.record_heartbeat(A, 5.0)
    assert tick(run, 8.0) == []
    assert tick(run, 8.1) == [B]
    run.workers.connection_lost(A, 8.1)
    assert tick(run, 9.9) == [], "its next heartbeat may be due"
    assert tick(run, 10.0) == [A]
    assert run.workers.evicted[A].reason.startswith("connection closed")


def test_heartbeat_after_disconnect_prevents_eviction() -> None:
    run = TableRun(spec(timeout=60.0), 0.0)
    start_run(run, A)
    run.workers.connection_lost(A, 1.0)
    run.workers.record_heartbeat(A, 8.0)
    assert tick(run, 20.0) == []


def test_run_without_workers_fails_after_recovery_timeout() -> None:
    run = TableRun(spec(recovery_timeout=60.0), 0.0)
    assert tick(run, 60.0) == []
    assert not run.finished
    tick(run, 60.1)
    assert run.finished
    assert run.exit_code == 75
    assert "start one with `paramserver worker`" in str(run.error)


def test_time_in_which_other_runs_have_all_workers_does_not_count() -> None:
    run = TableRun(spec(recovery_timeout=60.0), 0.0)
    apply_event(run, Tick(starved=True), 1000.0)
    tick(run, 1059.0)
    assert not run.finished
    tick(run, 1061.0)
    assert run.exit_code == 75


def test_worker_that_hangs_while_preparing_does_not_hold_the_run_forever() -> None:
    run = TableRun(spec(recovery_timeout=60.0), 0.0)
    now = 0.0
    while not run.finished:
        now += 5.0
        assert now < 4000
        TABLE_MACHINE.handle(run, Heartbeat(run.spec.name, *A, "loading data"), now)
        tick(run, now)
    assert "no worker for 3660 s (a: still loading data)" in str(run.error)


def test_non_finite_results_quarantine_one_worker_and_two_mean_divergence() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A, B, PeerId("c", 1))
    apply_event(run, report(A, non_finite_error="NaN"), 0.0)
    assert not run.finished
    assert run.workers.evicted[A].reason == "quarantined: NaN"
    apply_event(run, report(B, non_finite_error="NaN"), 0.0)
    assert run.finished
    assert "diverged" in str(run.error)
    assert "a: NaN; b: NaN" in str(run.error)


def test_restarted_faulty_worker_is_not_divergence() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A, PeerId("box-worker-0a1b2c", 1), PeerId("c", 1))
    apply_event(run, report(PeerId("box-worker-0a1b2c", 1), non_finite_error="NaN"), 1.0)
    apply_event(run, report(PeerId("box-worker-3d4e5f", 2)), 2.0)
    apply_event(run, report(PeerId("box-worker-3d4e5f", 2), non_finite_error="NaN"), 3.0)
    assert not run.finished
    apply_event(run, report(A, non_finite_error="NaN"), 4.0)
    assert "diverged" in str(run.error)


def test_run_fails_only_after_all_workers_report_fatal_errors() -> None:
    run = TableRun(spec(workers=3), 0.0)
    for name in ("a", "b", "c"):
        assert not run.finished
        apply_event(run, report(PeerId(name, 1), fatal_error="no such file: x.csv"), 0.0)
    assert run.exit_code == 2


def test_data_mismatch_evicts_the_worker() -> None:
    run = TableRun(spec(data_fingerprint="abc", min_workers=2), 0.0)
    with pytest.raises(Evicted, match="data differs"):
        apply_event(run, report(A, data="xyz"), 0.0)
    assert not run.finished
    apply_event(run, report(B, fatal_error="no such file: x.csv"), 0.0)
    assert run.finished
    assert run.exit_code == 2
    assert "a: its data differs" in str(run.error)
    assert "b: no such file: x.csv" in str(run.error)


def test_duplicate_report_counts_once() -> None:
    run = TableRun(spec("asp", microbatches=1), 0.0)
    start_run(run, A)
    work = request_work(run, A, 0.0)
    assert isinstance(work, TrainRange)
    fields = report(A, ranges=[(work.assignment, 16, 16, SUMS)], pushes=(1, 0, 0), repeated=3)
    apply_event(run, fields, 0.0)
    apply_event(run, fields, 0.0)
    assert (run.statistics.pushes, run.statistics.repeated_examples, run.statistics.examples) == (
        [1, 0, 0],
        3,
        16,
    )


def test_graceful_stop_finishes_work_in_progress() -> None:
    run = TableRun(spec("asp", microbatches=1), 0.0)
    start_run(run, A)
    work = request_work(run, A, 0.0)
    assert isinstance(work, TrainRange)
    run.stop("Ctrl-C", 0.0)
    assert not run.finished
    apply_event(run, report(A, ranges=[(work.assignment, 16, 16, SUMS)]), 0.0)
    assert request_work(run, A, 0.0) == Finished("stopped", None)


@settings(max_examples=120, deadline=None)
@given(
    st.integers(0, 10**6),
    st.sampled_from(["bsp", "ssp", "asp"]),
    st.sampled_from([0, 7, 2500]),
    st.sampled_from([1, 3]),
)
def test_every_example_is_counted_once_despite_failures(
    seed: int, consistency: str, validation: int, local_steps: int
) -> None:
    """Counts stay exact under random joins, duplicate reports, crashes and resumes."""
    rng = random.Random(seed)
    microbatches = 4 if consistency == "bsp" else 1
    more = {"validation_examples": validation, "local_steps": local_steps}
    run = TableRun(spec(consistency, microbatches=microbatches, **more), 0.0)
    alive: list[PeerId] = []
    held: dict[PeerId, Any] = {}
    trained: set[tuple[int, int]] = set()
    pushed: set[tuple[int, int]] = set()
    incarnations = 0
    for _ in range(5000):
        if run.finished:
            break
        if not alive or (len(alive) < 4 and rng.random() < 0.1):
            incarnations += 1
            joining = PeerId(f"w{rng.randrange(6)}", incarnations)
            alive = [one for one in alive if one.name != joining.name]
            alive.append(joining)
            apply_event(run, report(joining), 0.0)
        if run.phase is Phase.TRAIN and rng.random() < 0.05:
            run.request_snapshot(rng.choice([1, 3]))
        if run.phase is Phase.TRAIN and rng.random() < 0.05:
            state = run.progress(0.0) if consistency != "bsp" else run.snapshot
            if state is not None:  # everything crashes; resume from the last snapshot
                run = TableRun(run.spec, 0.0)
                run.restore(json.loads(json.dumps(state)), state["steps"], 0.0)
                alive = []
                held = {}
                pushed = set()
                continue
        if run.evaluations.pending_best is not None and rng.random() < 0.5:
            run.best_model_saved(run.evaluations.pending_best, 0.0)
        if len(alive) > 1 and rng.random() < 0.03:
            gone = alive.pop(rng.randrange(len(alive)))
            run.evict(gone, "killed", 0.0)
        for who in list(run.ranges.withheld):
            if rng.random() < 0.5:
                run.confirm_eviction(who, rng.choice([-1, 10**6]))
        who = rng.choice(alive)
        work = held.get(who) or request_work(run, who, 0.0)
        held.pop(who, None)
        fields = results_for(work)
        if isinstance(work, StepPlan):
            some = rng.sample(fields["microbatches"], rng.randint(1, len(fields["microbatches"])))
            pushed.update((done.step, done.microbatch) for done in some)
            committed = run.step.number
            while all((committed, index) in pushed for index in range(4)):
                committed += 1
            progress = StepProgress(committed, committed, None)
            fields |= {"microbatches": some, "progress": progress}
        elif isinstance(work, TrainRange):
            stop = min(work.start + work.batch_size, work.stop)
            trained.update((work.epoch, position) for position in range(work.start, stop))
        message = report(who, **fields)
        for _ in range(rng.choice([1, 1, 2])):
            apply_event(run, message, 0.0)
    assert run.finished, f"seed {seed}: {run!r}"
    assert run.statistics.examples == 200
    if validation:
        assert run.early_stopping.validated_epochs == 2
        assert run.early_stopping.history.last is not None
        assert (
            run.early_stopping.history.last["metrics"]["accuracy"]
            == -(-validation // 1000) / validation
        )
    if consistency != "bsp":
        assert trained == {(epoch, position) for epoch in (0, 1) for position in range(100)}
    assert run.statistics.test.examples == 30
    assert run.statistics.epochs_done == 2
    assert run.statistics.last_epoch.examples == 100


def test_report_after_the_end_starts_no_validation() -> None:
    run = TableRun(spec("asp", microbatches=1, examples=16, validation_examples=30), 0.0)
    start_run(run, A)
    work = request_work(run, A, 0.0)
    run.fail(SlicesLost("no shard is left"), 0.0)
    apply_event(run, report(A, **results_for(work)), 0.0)
    assert run.phase is Phase.FINISHED


def test_failed_run_stays_failed_when_its_workers_leave() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A)
    run.stop("Ctrl-C", 0.0)
    run.fail(SlicesLost("no shard is left"), 0.0)
    run.evict(A, "gone", 0.0)
    assert (run.status, run.error) == ("failed", "no shard is left")


def test_step_stays_open_until_it_is_committed() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A)
    mine = plan_of(run, A)
    apply_event(run, report(A, **waits_at(mine, 1, committed=0)), 0.0)
    assert run.step.number == 0, "a failover may yet undo both steps"
    apply_event(run, report(A, **waits_at(mine, 1, committed=1)), 0.0)
    assert run.step.number == 1
    assert run.workers.active[A].examples == 32, "recomputed microbatches count once"


def test_pull_permit_carries_the_newest_chain_version() -> None:
    run = TableRun(spec("ssp", microbatches=1), 0.0)
    start_run(run, A, B)
    assignment = request_work(run, A, 0.0)
    assert isinstance(assignment, TrainRange)
    apply_event(
        run,
        report(A, ranges=[(assignment.assignment, 16, 16, SUMS)], chain_version=7),
        0.0,
    )
    apply_event(run, report(B, chain_version=3), 0.0)
    assert PermitPull(B, 0, 7) in TABLE_MACHINE.handle(run, RequestPull("run", *B, 0), 0.0)


def test_epoch_ends_by_position_even_without_results() -> None:
    run = TableRun(spec(), 0.0)  # 100 examples in minibatches of 16
    step = run.step
    statistics = run.statistics
    for _ in range(7):
        step.extend(16, run.workers, 1.0)
        step.close(statistics, run.journal, 1.0)
    assert (statistics.epochs_done, step.epoch, step.position) == (1, 1, 0)


def test_steps_that_are_reported_together_count_as_they_do_one_by_one() -> None:
    def snapshot_after(steps_per_report: int) -> dict[str, Any] | None:
        run = TableRun(spec(examples=3210, epochs=5, microbatches=2), 0.0)
        start_run(run, A)
        run.request_snapshot(703)
        while run.snapshot is None:
            plan = plan_of(run, A)
            end = min(plan.first + steps_per_report, run.step.horizon)
            steps = range(plan.first, end)
            done = [one for step in steps for one in metrics_of(plan, step, {"loss": step % 7})]
            progress = StepProgress(end, end, None)
            speed = SPEED._replace(step=0.001)
            apply_event(run, report(A, microbatches=done, progress=progress, speed=speed), 0.0)
        return run.snapshot

    assert snapshot_after(50) == snapshot_after(1)
