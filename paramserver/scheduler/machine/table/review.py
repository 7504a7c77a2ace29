"""Reviews the speed of a table run, and gives hints; see `paramserver.scheduler.machine.review`.

A hint is a notice in the journal that says why a run is slower than it could be. It never changes the
run, and each one appears at most once per attempt.
"""

from __future__ import annotations

from paramserver.scheduler.dispatch.balancing import balance, measured_speeds, suggest_microbatches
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

MIN_STEPS, MIN_GAIN = 8, 0.2
"""The conditions for a hint: the least steps that the attempt has trained, and the least fraction by
which following the hint must be expected to shorten a step.
"""


def review_speed(run: TableRun, now: float) -> None:
    """Rebalance the microbatches among unequal workers, and give hints. Call this periodically."""
    review_spares(run, now)
    if not begin_review(run, now):
        return
    workers = run.step.measured(run.workers)
    if has_new_speeds(run, workers, run.step.number, run.step.first):
        run.reviewed_step = run.step.number
        _rebalance(run, workers, now)


def _rebalance(run: TableRun, workers: list[Worker], now: float) -> None:
    speeds = measured_speeds(workers)
    if may_adapt(run, speeds):
        suited = _suited_microbatches(run, speeds)
    else:
        suited = run.microbatches
        _record_hint(run, "microbatches", _unequal_speeds(run, speeds), now)
    if not review_shares(run, workers, speeds, run.stride, suited):
        return
    if suited != run.microbatches:
        run.step.set_microbatches(suited, "to suit the workers' speeds", run.journal, now)
    run.step.redistribute(run.workers)
    run.reschedule()


def _suited_microbatches(run: TableRun, speeds: list[Speed]) -> int:
    """Return the number of microbatches that suits the speeds; the current one if steps are short."""
    limit = most_microbatches(speeds, run.stride)
    if limit < len(speeds):
        return run.microbatches
    limit = min(limit, run.step.max_microbatches(run.stride))
    return suggest_microbatches(speeds, run.stride, run.microbatches, limit)


def _record_hint(run: TableRun, name: str, message: str | None, now: float) -> None:
    if message is not None and name not in run.hinted:
        run.hinted.append(name)
        run.journal.record_hint(message, now)
        run.revision += 1


def _unequal_speeds(run: TableRun, speeds: list[Speed]) -> str | None:
    """Return a hint if another number of microbatches would suit the BSP workers' speeds better."""
    step = run.step
    stride = run.stride
    count = run.step.microbatches
    if not 1 < len(speeds) <= count or step.number - step.first < MIN_STEPS:
        return None
    if (better := _suited_microbatches(run, speeds)) == count:
        return None
    after, before = (balance(speeds, n, stride / n).seconds for n in (better, count))
    if (gain := 1 - after / before) < MIN_GAIN:
        return None
    return (
        f"the workers' speeds differ: train.microbatches = {better} would shorten a step "
        f"by up to {100 * gain:.0f} %"
    )
