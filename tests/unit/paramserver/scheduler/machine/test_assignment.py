"""Straggler detection and task reassignment."""

from __future__ import annotations

from itertools import pairwise

import pytest

from paramserver.base import Stall
from paramserver.base.identity import PeerId
from paramserver.config.spec.table import Combine, TableSpec
from paramserver.scheduler.machine.events import Tick
from paramserver.scheduler.machine.instructions import Assign
from paramserver.scheduler.machine.stragglers import record_stall, stalls, stragglers
from paramserver.scheduler.machine.table.assignment import reassign
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Calibrate,
    Evaluate,
    InitWeights,
    Speed,
    StepProgress,
    TrainRange,
)
from tests.harness.runs import (
    SUMS,
    A,
    B,
    apply_event,
    microbatches_in,
    plan_of,
    report,
    request_pull,
    request_work,
    results_for,
    spec,
    start_run,
    waits_at,
)

TIMEOUT = 10.0


def complete_task(run: TableRun, who: PeerId, now: float) -> None:
    """Report a worker's current task as complete and request the next one."""
    apply_event(run, report(who, **results_for(request_work(run, who, now))), now)
    request_work(run, who, now)


def microbatches_of(run: TableRun, who: PeerId) -> list[int]:
    """Return a worker's microbatches in the first open step."""
    return microbatches_in(plan_of(run, who), run.step.number)


def run_that_waits_for_b(pushed_at: float = 1.0) -> TableRun:
    """Return a BSP run in which A has pushed its part of step 0, and B has not."""
    run = TableRun(spec(timeout=TIMEOUT), 0.0)
    start_run(run, A, B)
    for who in (A, B):
        request_work(run, who, 0.0)
    apply_event(run, report(A, **waits_at(plan_of(run, A), 0)), pushed_at)
    return run


def computes(run: TableRun, who: PeerId, remaining: float, now: float) -> None:
    """Report that a worker needs `remaining` more seconds for step 0."""
    progress = StepProgress(0, 0, plan_of(run, who).revision, remaining)
    apply_event(run, report(who, progress=progress), now)


def test_overdue_microbatches_are_reassigned_to_an_idle_worker() -> None:
    run = run_that_waits_for_b()
    assert microbatches_of(run, B) == [2, 3]
    assert reassign(run, TIMEOUT) == {}
    assert reassign(run, TIMEOUT + 0.1) == {B: "no progress for 10.1 s"}
    assert stragglers(run, TIMEOUT + 0.1) == {"b": "no progress for 10.1 s"}
    assert reassign(run, TIMEOUT + 0.2) == {}, "a straggler is reported once"
    assert B in run.workers.active, "BSP tolerates duplicates, so nobody is evicted"
    assert (microbatches_of(run, A), microbatches_of(run, B)) == ([0, 1, 2, 3], [])
    complete_task(run, A, TIMEOUT + 0.3)
    assert run.step.number == 1


@pytest.mark.parametrize(("seconds", "pushes"), [(0.01, 12), (0.5, 2), (60.0, 1)])
def test_assignment_size_follows_worker_speed(seconds: float, pushes: int) -> None:
    run = TableRun(spec("asp", microbatches=1, examples=1600), 0.0)
    start_run(run, A)
    complete_task(run, A, seconds)
    work = request_work(run, A, seconds)
    assert isinstance(work, TrainRange)
    assert work.stop - work.start == 16 * pushes


@pytest.mark.parametrize("combine", ["solver", "update"])
def test_late_worker_is_measured_before_it_gets_work(combine: Combine) -> None:
    table = TableSpec(size=10, consistency="bsp", microbatches=4, combine=combine)
    run = TableRun(spec(table=table), 0.0)
    start_run(run, A)
    calibration = request_work(run, B, 0.5)
    assert isinstance(calibration, Calibrate)
    computes(run, A, 60.0, 0.6)
    assert microbatches_of(run, A) == [0, 1, 2, 3]
    apply_event(run, report(B, wants_work=True, **results_for(calibration)), 0.7)
    computes(run, A, 60.0, 0.8)
    assert (microbatches_of(run, A), microbatches_of(run, B)) == ([], [0, 1, 2, 3])


@pytest.mark.parametrize(
    ("example", "remaining", "taken"),
    [(0.001, 0.6, True), (0.001, 0.4, False), (1.0, 12.1, True), (1.0, 11.9, False)],
)
def test_waiting_worker_takes_over_only_for_a_large_gain(
    example: float, remaining: float, taken: bool
) -> None:
    run = run_that_waits_for_b()
    apply_event(run, report(A, speed=Speed(example)), 1.0)  # B's part has 8 examples
    computes(run, B, remaining, 1.0)
    assert microbatches_of(run, B) == ([] if taken else [2, 3])
    assert microbatches_of(run, A) == ([0, 1, 2, 3] if taken else [0, 1])
    assert stragglers(run, 1.0) == {}, "being slow is not a fault"


@pytest.mark.parametrize(("remaining", "taken"), [(2.0, False), (4.0, True)])
def test_first_step_on_another_host_may_be_slow(remaining: float, taken: bool) -> None:
    run = run_that_waits_for_b()
    run.workers.active[B].host = "elsewhere"
    computes(run, B, remaining, 1.0)
    assert microbatches_of(run, B) == ([] if taken else [2, 3])


def test_busy_worker_takes_nothing_over() -> None:
    run = run_that_waits_for_b()
    computes(run, A, 0.1, 1.0)
    computes(run, B, 60.0, 1.0)
    assert microbatches_of(run, B) == [2, 3]


def test_disconnected_worker_takes_nothing_over() -> None:
    run = run_that_waits_for_b()
    run.workers.connection_lost(A, 1.0)
    computes(run, B, 60.0, 1.0)
    assert microbatches_of(run, B) == [2, 3]


def test_straggler_is_calibrated_until_it_recovers() -> None:
    run = run_that_waits_for_b()
    reassign(run, 11.0)
    complete_task(run, A, 11.0)
    assert not run.step.has_work(B), "the others do not wait for it again"
    apply_event(
        run,
        report(B, microbatches=[(0, 2, 4, SUMS, None)], progress=StepProgress(0, 0, 1)),
        60.0,
    )
    assert "b" in stragglers(run, 60.0), "its result was late"
    calibration = request_work(run, B, 60.0)
    assert isinstance(calibration, Calibrate)
    apply_event(run, report(B, **results_for(calibration)), 61.0)
    assert stragglers(run, 61.0) == {}
    assert [microbatches_in(plan_of(run, who), 2) for who in (A, B)] == [[0, 1], [2, 3]]


def test_calibrations_of_a_worker_that_is_left_out_back_off() -> None:
    run = TableRun(spec(microbatches=1, timeout=1e6), 0.0)
    start_run(run, A, B)
    assert isinstance(request_work(run, B, 0.0), Calibrate)
    times = [0]
    due = True
    for now in range(1, 250):
        if due:
            apply_event(run, report(B, wants_work=True, speed=Speed(1.0)), now - 1)
        assigned = [one for one in apply_event(run, Tick(), now) if isinstance(one, Assign)]
        if due := bool(assigned):
            assert [(one.worker, type(one.work)) for one in assigned] == [(B, Calibrate)]
            times.append(now)
    assert [b - a for a, b in pairwise(times)] == [1, 2, 4, 8, 16, 32, 60, 60, 60]


def test_calibration_interval_starts_when_the_last_one_ended() -> None:
    run = TableRun(spec(microbatches=1, timeout=1e6), 0.0)
    start_run(run, A, B)
    assert isinstance(request_work(run, B, 0.0), Calibrate)
    events = [(report(B, wants_work=True, speed=Speed(1.0)), 5.0), (Tick(), 5.9), (Tick(), 6.0)]
    assigned = [any(isinstance(one, Assign) for one in apply_event(run, *e)) for e in events]
    assert assigned == [False, False, True]


def test_calibration_uses_a_full_microbatch() -> None:
    run = TableRun(spec(examples=33, epochs=1), 0.0)
    start_run(run, A)
    complete_task(run, A, 0.0)
    assert len(run.step.assignments[-1].window.microbatch(2, 0)) == 0
    work = request_work(run, B, 0.0)
    assert isinstance(work, Calibrate)
    assert len(work.window.microbatch(work.window.step, 0)) == 4


def test_straggler_reason_includes_its_transient_error() -> None:
    run = run_that_waits_for_b()
    failed = {"transient_error": "no answer from shard-1", "progress": StepProgress(0, 0, None)}
    apply_event(run, report(B, **failed), 6.0)
    request_work(run, B, 6.0)
    assert stragglers(run, 6.0) == {}, "it is still retrying"
    (why,) = reassign(run, 10.5).values()
    assert why == "no progress for 10.5 s: no answer from shard-1"


def test_no_stragglers_unless_a_worker_is_idle() -> None:
    for workers in ([A], [A, B]):
        run = TableRun(spec(timeout=TIMEOUT), 0.0)
        start_run(run, *workers)
        for who in workers:
            request_work(run, who, 0.0)
        assert reassign(run, 1000.0) == {}


def test_task_timeout_scales_with_task_duration() -> None:
    run = run_that_waits_for_b(pushed_at=40.0)
    assert reassign(run, 119.0) == {}
    assert set(reassign(run, 121.0)) == {B}


def test_stalled_weight_initialization_is_reassigned() -> None:
    run = TableRun(spec(timeout=TIMEOUT), 0.0)
    apply_event(run, report(A), 0.0)
    apply_event(run, report(B), 0.0)
    assert request_work(run, A, 0.0) == InitWeights(0)
    assert request_work(run, B, 0.0) is None
    assert set(reassign(run, 10.1)) == {A}
    assert request_work(run, B, 10.1) == InitWeights(0)


def test_assignment_is_revoked_only_if_a_worker_is_idle() -> None:
    run = TableRun(spec("asp", microbatches=1, timeout=TIMEOUT, epochs=1, examples=32), 0.0)
    start_run(run, A, B)
    request_work(run, B, 0.0)
    request_work(run, A, 0.0)
    apply_event(run, report(B, transient_error="no answer from shard-1"), 9.0)
    assert reassign(run, 20.0) == {}
    complete_task(run, A, 20.0)
    assert request_work(run, A, 20.0) is None
    assert set(reassign(run, 20.0)) == {B}
    assert "no answer from shard-1" in run.workers.evicted[B].reason
    assert list(run.ranges.withheld) == [B]
    run.confirm_eviction(B, -1)
    assert isinstance(request_work(run, A, 20.0), TrainRange)


@pytest.mark.parametrize(("highest", "repeated"), [(-1, 16), (0, 16), (1, 32)])
def test_each_abandoned_push_counts_as_repeated(highest: int, repeated: int) -> None:
    run = TableRun(spec("asp", microbatches=1, timeout=TIMEOUT, epochs=1, examples=32), 0.0)
    start_run(run, A, B)
    request_work(run, B, 0.0)
    # B's push 0 timed out, so B recomputes its minibatch; push 1 times out as well.
    apply_event(run, report(B, transient_error="no answer from shard-1", repeated=16), 9.0)
    assert isinstance(request_work(run, B, 9.0), TrainRange)
    complete_task(run, A, 9.0)
    assert set(reassign(run, 10.1)) == {B}
    run.confirm_eviction(B, highest)
    assert isinstance(request_work(run, A, 10.1), TrainRange)
    assert run.statistics.repeated_examples == repeated


def test_ssp_evicts_a_straggler_that_blocks_others() -> None:
    run = TableRun(spec("ssp", microbatches=1, staleness=0, timeout=TIMEOUT, examples=1000), 0.0)
    start_run(run, A, B)
    request_work(run, B, 0.0)
    complete_task(run, A, 1.0)
    assert request_pull(run, A, 1, 1.0) is None
    assert reassign(run, 9.0) == {}
    assert set(reassign(run, 10.1)) == {B}
    assert request_pull(run, A, 1, 10.1) == 1
    assert reassign(run, 11.2) == {}, "the timeout starts when it is unblocked"


def test_ssp_prefetch_does_not_reset_the_task_timeout() -> None:
    run = TableRun(spec("ssp", microbatches=1, staleness=0, timeout=TIMEOUT, examples=1000), 0.0)
    start_run(run, A, B)
    request_work(run, B, 0.0)
    assert request_pull(run, B, 0, 0.0) is not None
    assert request_pull(run, B, 1, 0.1) is None
    complete_task(run, A, 1.0)
    assert request_pull(run, A, 1, 1.0) is None
    assert request_pull(run, B, 1, 2.6) is None, "the long poll is retried"
    assert set(reassign(run, 10.1)) == {B}


def test_tasks_longer_than_the_timeout_eventually_finish() -> None:
    run = TableRun(
        spec("asp", microbatches=1, timeout=TIMEOUT, epochs=1, examples=16, test_examples=0), 0.0
    )
    names = ("a", "b")
    incarnation = 1
    now = 0.0
    alive = {name: PeerId(name, 1) for name in names}
    start_run(run, *alive.values())
    begun: dict[PeerId, tuple[float, TrainRange]] = {}
    while not run.finished:
        now += 0.5
        assert now < 100.0
        for name, who in alive.items():
            if who in run.workers.evicted:  # rejoin, as a real worker would
                incarnation += 1
                alive[name] = who = PeerId(name, incarnation)
                apply_event(run, report(who), now)
            work = request_work(run, who, now)
            if isinstance(work, TrainRange) and now - begun.setdefault(who, (now, work))[0] > 15.0:
                apply_event(run, report(who, ranges=[(work.assignment, 16, 16, SUMS)]), now)
        for who in reassign(run, now):
            run.confirm_eviction(who, -1)
    assert run.statistics.examples == 16


def test_first_evaluation_result_wins() -> None:
    run = TableRun(spec(timeout=TIMEOUT, epochs=1, examples=16, test_examples=30), 0.0)
    start_run(run, A, B)
    complete_task(run, B, 0.0)
    complete_task(run, A, 0.0)
    first = request_work(run, A, 0.0)
    assert isinstance(first, Evaluate)
    assert request_work(run, B, 0.0) is None
    assert set(reassign(run, 10.1)) == {A}
    assert isinstance(request_work(run, B, 10.1), Evaluate)
    apply_event(run, report(A, evaluated=[(first.assignment, 30, SUMS, None)]), 12.0)
    assert run.finished
    assert run.statistics.test.examples == 30


def run_with_duplicate_validation() -> tuple[TableRun, Evaluate]:
    """Return an ASP run in which B finished straggler A's validation task, and A's task."""
    run = TableRun(
        spec("asp", microbatches=1, timeout=TIMEOUT, examples=16, validation_examples=30), 0.0
    )
    start_run(run, A, B)
    complete_task(run, A, 0.0)
    late = request_work(run, A, 0.0)
    assert isinstance(late, Evaluate)
    assert set(reassign(run, 10.1)) == {A}
    apply_event(run, report(B, **results_for(request_work(run, B, 10.1))), 10.1)
    return run, late


def test_duplicate_validation_result_counts_once() -> None:
    run, late = run_with_duplicate_validation()
    apply_event(run, report(A, **results_for(late)), 11.0)
    assert [found["epoch"] for found in run.journal.validations] == [1]


def test_stale_evaluation_assignment_is_not_used_for_training() -> None:
    run, _ = run_with_duplicate_validation()
    assert run.evaluations.pending_best is not None
    run.best_model_saved(run.evaluations.pending_best, 11.0)
    work = request_work(run, A, 11.0)
    assert isinstance(work, TrainRange)
    assert (work.epoch, work.start, work.stop) == (1, 0, 16)


def test_lone_worker_whose_device_hangs_is_named_and_then_evicted() -> None:
    run = TableRun(spec(timeout=TIMEOUT), 0.0)
    start_run(run, A)
    record_stall(run, A, Stall(1799.0, "queue.py:7"), 1799.0)
    assert "queue.py:7" in stalls(run)[0]
    record_stall(run, A, Stall(1800.0, "queue.py:7"), 1800.0)
    assert run.workers.has_left_for(A, "stalled")
