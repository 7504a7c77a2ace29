"""Reviews the speeds of a script's workers; see `paramserver.scheduler.machine.review`."""

from __future__ import annotations

from paramserver.scheduler.dispatch.balancing import (
    balance,
    measured_speeds,
    suggest_microbatches,
)
from paramserver.scheduler.machine.review import (
    MIN_OVERLOAD,
    begin_review,
    has_new_speeds,
    may_adapt,
    most_microbatches,
    review_shares,
)
from paramserver.scheduler.machine.script.idle import review_idle_workers
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.spare_review import review_spares
from paramserver.scheduler.messages import Speed

MERGED_MICROBATCHES = 16
"""The microbatches per worker into which a script's step is divided among unequal workers."""


def review_speed(run: ScriptRun, now: float) -> None:
    """Adapt the shares and the spares to the workers' speeds. Call this periodically."""
    if run.spec.takes_local_steps:
        # While the others wait for it in an exchange, only the slowest worker takes steps.
        steps = min((worker.step for worker in run.group.usable(run.workers)), default=0)
        _review_shares(run, steps, now)
        review_idle_workers(run, now)
        return
    retries = run.spare_review.policy.retries
    review_spares(run, now)
    if run.spare_review.policy.retries > retries:
        _retry_idle(run, now)
    _review_shares(run, run.statistics.steps, now)


def _review_shares(run: ScriptRun, steps: int, now: float) -> None:
    """Rebalance the microbatches among unequal workers, whose speeds are those after ``steps``."""
    plan = run.group.plan
    if not begin_review(run, now) or plan is None:
        return
    workers = run.group.usable(run.workers)
    fitting = run.group.fitting_microbatches(plan.members, run.workers, now)
    if fitting != plan.microbatches:
        run.group.publish(plan, fitting, run.workers, now)
        run.reschedule()
        return
    if not has_new_speeds(run, workers, steps, run.first_step):
        return
    run.reviewed_step = steps
    count = plan.microbatches
    examples = run.batch_size or count
    # Each worker sends one sum and receives one total, so its link does not affect its share.
    speeds = [Speed(speed.example, step=speed.step) for speed in measured_speeds(workers)]
    if may_adapt(run, speeds):
        count = _suited_microbatches(speeds, examples, count, run.max_microbatches)
    if review_shares(run, workers, speeds, examples, count):
        run.group.publish(plan, count, run.workers, now)
        run.reschedule()


def _retry_idle(run: ScriptRun, now: float) -> None:
    """Give microbatches to the workers that were too slow to get any, to measure them again."""
    plan = run.group.plan
    assert plan is not None
    shares = dict(zip(plan.members, plan.shares, strict=True))
    idle = [w for w in run.group.usable(run.workers) if w.planned_speed and not shares[w.id]]
    for worker in idle:
        worker.planned_speed = None
    if idle:
        run.group.publish(plan, plan.microbatches, run.workers, now)
        run.reschedule()


def _suited_microbatches(speeds: list[Speed], examples: int, count: int, most: int) -> int:
    """Return the number of microbatches that gives the shortest step at these speeds.

    The result is at most ``most``, or is the current ``count`` if no other is clearly better. A
    worker merges its microbatches, so more of them cost nothing. But if only a few are possible,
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
