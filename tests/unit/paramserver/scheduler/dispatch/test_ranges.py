"""Reserved assignments, which let a worker compute ahead across the end of an assignment."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.scheduler.dispatch.ranges import EpochQueue
from paramserver.scheduler.machine.instructions import Respond
from paramserver.scheduler.machine.saved import convert
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.machine.table.saved import SavedTableProgress
from paramserver.scheduler.messages import Ack, Leave, StopRun, TrainRange
from tests.harness.runs import A, B, apply_event, report, request_work, results_for, spec, start_run


def reserve(run: TableRun, who: PeerId, **fields: Any) -> object:
    instructions = apply_event(run, report(who, reserve=True, **fields), 0.0)
    return next(one.message for one in instructions if isinstance(one, Respond))


def started(**other: Any) -> tuple[TableRun, TrainRange, TrainRange]:
    """Return a run in which `A` holds an assignment and a reservation."""
    run = TableRun(spec("ssp", microbatches=1, **other), 0.0)
    start_run(run, A, B)
    first = request_work(run, A, 0.0)
    second = reserve(run, A)
    assert isinstance(first, TrainRange)
    assert isinstance(second, TrainRange)
    return run, first, second


def test_reserved_assignment_follows_the_current_one() -> None:
    run, first, second = started()
    assert (second.start, second.step) == (first.stop, first.step + 1)
    assert reserve(run, A) == second, "a report may be sent twice"
    third = reserve(run, A, **results_for(first))
    assert isinstance(third, TrainRange)
    assert third.start == second.stop
    assert request_work(run, A, 0.0) == second
    assert run.ranges.bound.steps == [1]


def test_reservation_of_a_worker_that_leaves_goes_to_another() -> None:
    run, _, second = started()
    apply_event(run, Leave("run", *A), 0.0)
    work = request_work(run, B, 0.0)
    assert isinstance(work, TrainRange)
    assert (work.start, work.stop) == (second.start, second.stop)


def test_checkpoint_counts_a_reservation_as_unfinished() -> None:
    run, _, second = started()
    queue = convert(SavedTableProgress.from_dict(run.progress(0.0), run.spec).queue, EpochQueue)
    assert sum(len(span) for _, span in queue.requeued) == second.stop


def test_stop_revokes_the_reservation() -> None:
    run, first, _ = started()
    apply_event(run, StopRun("run", "enough"), 0.0)
    assert reserve(run, A, **results_for(first)) == Ack(revoked=True)
    assert run.status == "stopped"


def test_last_push_of_an_epoch_is_left_for_an_idle_worker() -> None:
    run, first, _ = started(examples=48)
    assert reserve(run, A, **results_for(first)) == Ack()
    work = request_work(run, B, 0.0)
    assert isinstance(work, TrainRange)
    assert (work.epoch, work.start) == (0, 32)


@pytest.mark.parametrize("consistency", ["ssp", "asp"])
def test_slowest_worker_catches_up_with_the_others_at_the_end_of_an_assignment(
    consistency: str,
) -> None:
    """Otherwise SSP would allow the others only one push for each of its pushes."""
    run = TableRun(spec(consistency, microbatches=1), 0.0)
    start_run(run, A, B)
    slow = request_work(run, A, 0.0)
    for _ in range(3):
        apply_event(run, report(B, **results_for(request_work(run, B, 0.0))), 0.0)
    request_work(run, B, 0.0)
    assert isinstance(reserve(run, A), TrainRange) == (consistency == "asp")
    apply_event(run, report(A, **results_for(slow)), 0.0)
    request_work(run, A, 0.0)
    assert run.ranges.bound.steps == [3, 3]
