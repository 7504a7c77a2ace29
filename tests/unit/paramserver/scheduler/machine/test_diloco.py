"""The assignments and the progress of workers that train with DiLoCo."""

from __future__ import annotations

from typing import Any

from paramserver.config.spec.run import DilocoSpec
from paramserver.config.spec.table import Optimizer
from paramserver.scheduler.machine.instructions import Respond
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Heartbeat,
    Leave,
    SyncProgress,
    SyncState,
    TrainRange,
)
from tests.harness.runs import (
    A,
    B,
    apply_event,
    report,
    request_work,
    results_for,
    spec,
    start_run,
    tick,
)


def started(**other: Any) -> tuple[TableRun, TrainRange]:
    """Return a run in which `A` holds an assignment."""
    settings = {"diloco": DilocoSpec(), "local_optimizer": Optimizer(), "timeout": 10.0}
    run = TableRun(spec("asp", microbatches=1, **settings, **other), 0.0)
    start_run(run, A, B)
    first = request_work(run, A, 0.0)
    assert isinstance(first, TrainRange)
    return run, first


def sync(run: TableRun, known: int, trained: int, now: float = 0.0, **fields: Any) -> SyncState:
    """Let `A` ask for two more minibatches."""
    instructions = apply_event(
        run, report(A, sync=SyncProgress(0, known, 2, trained), **fields), now
    )
    (reply,) = [one.message for one in instructions if isinstance(one, Respond)]
    assert isinstance(reply, SyncState)
    return reply


def test_assignment_in_a_lost_reply_is_sent_again_after_the_earlier_ones_are_done() -> None:
    run, first = started()
    lost = sync(run, first.assignment, 0).assignments
    assert len(lost) == 1
    assert sync(run, first.assignment, 16, **results_for(first)).assignments == lost


def test_all_assigned_examples_count_as_repeated_unless_the_worker_left() -> None:
    for graceful in (False, True):
        run, first = started()
        sync(run, first.assignment, 0)  # it may train and push all of them before its next report
        if graceful:
            apply_event(run, Leave("run", *A), 0.0)
        assert (A in tick(run, 9.0)) != graceful
        assert run.statistics.repeated_examples == (0 if graceful else 48)


def test_examples_that_were_assigned_at_a_checkpoint_count_as_repeated_on_resume() -> None:
    run, first = started()
    sync(run, first.assignment, 0)
    resumed = TableRun(run.spec, 0.0)
    resumed.restore(run.progress(0.0), 1000, 0.0)
    assert (run.statistics.repeated_examples, resumed.statistics.repeated_examples) == (0, 48)


def test_worker_is_evicted_only_if_a_step_takes_far_longer_than_its_last() -> None:
    run, first = started(examples=48, validation_examples=8)
    known = first.assignment
    while assignments := sync(run, known, 0).assignments:
        known = assignments[-1].assignment
    sync(run, known, 16, 15.0)
    sync(run, known, 16, 15.5, **results_for(first))
    assert request_work(run, B, 15.5) is None
    for now, evicted in (59.0, []), (61.0, [A]):
        apply_event(run, Heartbeat("run", *B), now)
        sync(run, known, 16, now)
        assert tick(run, now) == evicted
