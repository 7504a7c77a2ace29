"""Reviews the speeds of a script's workers; see `paramserver.scheduler.machine.review`."""

from __future__ import annotations

from paramserver.scheduler.dispatch.balancing import (
    balance,
    measured_speeds,
    planned_shares,
    suggest_microbatches,
)
from paramserver.scheduler.machine.review import (
    MAX_INTERVAL,
    MIN_OVERLOAD,
    MIN_REVIEWS,
    begin_review,
    has_new_speeds,
    may_adapt,
    most_microbatches,
    review_shares,
)
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.state.records import Worker

MERGED_MICROBATCHES = 16
"""The microbatches per worker into which a script's step is divided among unequal workers."""


def review_speed(run: ScriptRun, now: float) -> None:
    """Rebalance the microbatches among unequal workers. Call this periodically."""
    plan = run.replicas.plan
    if not begin_review(run, now) or plan is None:
        return
    workers = run.replicas.usable(run.workers)
    fitting = run.replicas.fitting_microbatches(plan.members, run.workers, now)
    if fitting != plan.microbatches:
        run.replicas.publish(plan, fitting, run.workers, now)
        run.reschedule()
        return
    if not has_new_speeds(run, workers, run.statistics.steps, run.first_step):
        return
    run.reviewed_step = run.statistics.steps
    count = plan.microbatches
    examples = run.batch_size or count
    speeds = _speeds(workers, planned_shares(workers, count, examples / count), now)
    if may_adapt(run, speeds):
        # Each worker sends one sum, whatever its share.
        speeds = [Speed(speed.example) for speed in speeds]
        count = _suited_microbatches(speeds, examples, count, run.max_microbatches)
    if review_shares(run, workers, speeds, examples, count):
        run.replicas.publish(plan, count, run.workers, now)
        run.reschedule()


def _speeds(workers: list[Worker], shares: list[int], now: float) -> list[Speed]:
    """Return the speeds of a script's workers, and now and then forget those of the idle ones.

    A script cannot be calibrated, so an idle worker is measured again by giving it a share. That is
    rare enough to cost at most `MIN_OVERLOAD` of the time, if the worker is still slow.

    A worker waits for a total until the slowest has sent its sums. So only the shortest wait measures
    the network, and it covers both directions.
    """
    for worker, share in zip(workers, shares, strict=True):
        if share:
            worker.calibrate_at = now + MIN_REVIEWS * MAX_INTERVAL / MIN_OVERLOAD
        elif now >= worker.calibrate_at:
            worker.speed = None
    speeds = measured_speeds(workers)
    transfer = min(speed.transfer for speed in speeds) / 2
    return [Speed(speed.example, transfer) for speed in speeds]


def _suited_microbatches(speeds: list[Speed], examples: int, count: int, most: int) -> int:
    """Return the number of microbatches, up to `most`, that suits the speeds better than `count`.

    A worker merges its microbatches, so more of them cost nothing. But if only a few are possible,
    fewer may fit better: seven equal workers end a step sooner with 7 than with 12.
    """

    def seconds(microbatches: int) -> float:
        return balance(speeds, microbatches, examples / microbatches).seconds

    limit = most_microbatches(speeds, examples)
    if limit < len(speeds):
        return count
    fine = min(MERGED_MICROBATCHES * len(speeds), limit, most)
    best = min(fine, suggest_microbatches(speeds, examples, count, fine), key=seconds)
    return best if seconds(best) < (1 - MIN_OVERLOAD) * seconds(count) else count
