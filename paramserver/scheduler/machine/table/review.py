"""Reviews the speed of a table run; see `paramserver.scheduler.machine.review`."""

from __future__ import annotations

from paramserver.scheduler.dispatch.balancing import measured_speeds, suggest_microbatches
from paramserver.scheduler.machine.review import (
    begin_review,
    has_new_speeds,
    may_adapt,
    most_microbatches,
    review_shares,
)
from paramserver.scheduler.machine.spare_review import review_spares
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.state.records import Worker


def review_speed(run: TableRun, now: float) -> None:
    """Rebalance the microbatches among unequal workers. Call this periodically."""
    review_spares(run, now)
    if not begin_review(run, now):
        return
    workers = run.step.measured(run.workers)
    if has_new_speeds(run, workers, run.step.number, run.step.first):
        run.reviewed_step = run.step.number
        _rebalance(run, workers, now)


def _rebalance(run: TableRun, workers: list[Worker], now: float) -> None:
    speeds = measured_speeds(workers)
    suited = run.microbatches
    if may_adapt(run, speeds):
        suited = _suited_microbatches(run, speeds)
    if not review_shares(run, workers, speeds, run.stride, suited):
        return
    if suited != run.microbatches:
        run.step.set_microbatches(suited, "to suit the workers' speeds", run.journal, now)
    run.step.redistribute(run.workers)
    run.reschedule()


def _suited_microbatches(run: TableRun, speeds: list[Speed]) -> int:
    """Return the number of microbatches per step that best suits the workers' ``speeds``.

    The current number is kept if a step is too short to give every worker a worthwhile microbatch.
    """
    limit = most_microbatches(speeds, run.stride)
    if limit < len(speeds):
        return run.microbatches
    limit = min(limit, run.step.max_microbatches(run.stride))
    return suggest_microbatches(speeds, run.stride, run.microbatches, limit)
