"""Reviews a run's speed: adapts the shares and microbatches to unequal workers.

Table runs and scripts are balanced alike. Their workers start with equal shares. A worker is
*overloaded* if, by the newest measurements, other shares would end the step clearly before that worker
does. Only when the same worker has been overloaded in several reviews in a row, each after a further
step, do the measurements become the planned speeds, which decide the shares. So neither a slow first
step nor noise that hits the workers in turn takes work from any of them.

The number of microbatches affects rounding, so a run that adapts it has a result that depends on
timing. Only a run with `RunSpec.elastic_microbatches` does so, and only if its workers differ in speed,
and also in their hosts or their kinds of device. Equal devices on one host differ only by passing load,
which must not change the model that a seed gives.

Reviews run on a timer rather than for each report, because they take longer than assigning a step does.
"""

from __future__ import annotations

from paramserver.config import Phase
from paramserver.scheduler.dispatch.balancing import (
    CLEARLY_SLOWER,
    balance,
    equal_shares,
    finish_times,
    planned_shares,
)
from paramserver.scheduler.dispatch.step import COLD_STEPS
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.safeguard import review_safeguard
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.state.records import Worker

MAX_INTERVAL = 5.0
"""The longest interval between two reviews, in seconds."""
INTERVAL_FRACTION = 0.1
"""The interval between two reviews, as a fraction of the training time so far.

A new run therefore adapts quickly, and one that has trained for a while ignores a short disturbance.
"""
MIN_OVERLOAD = 0.05
"""A worker counts as overloaded if it delays a step by more than this fraction."""
FULL_OVERLOAD = 0.15
"""The delay, as a fraction of a step, from which a review counts fully toward `MIN_REVIEWS`.

A smaller delay counts proportionally less.
"""
MIN_REVIEWS = 3
"""The number of reviews in a row that must find a worker overloaded before the shares change.

A review that finds the worker `CLEARLY_SLOWER` counts twice.
"""
MIN_SPEED_RATIO = 1.1
"""The least ratio of the highest speed to the lowest for which the microbatches are adapted."""
MIN_MICROBATCH_SECONDS = 0.02
"""Overhead dominates a microbatch that is shorter than this, so its measured speed decides nothing."""


def begin_review(run: BaseRun, now: float) -> bool:
    """Return True, and schedule the next review, if the run is training and a review is due."""
    if run.phase is not Phase.TRAIN or now < run.review_due:
        return False
    run.review_due = now + min(INTERVAL_FRACTION * run.seconds(now), MAX_INTERVAL)
    review_safeguard(run, now)
    return True


def has_new_speeds(run: BaseRun, workers: list[Worker], step: int, first_step: int) -> bool:
    """Return True if the attempt has warmed up, and taken a step since its shares were reviewed."""
    is_fresh = step > run.reviewed_step and step - first_step >= COLD_STEPS
    return is_fresh and any(worker.speed and worker.speed.warm for worker in workers)


def review_shares(
    run: BaseRun, workers: list[Worker], speeds: list[Speed], stride: int, suited: int
) -> bool:
    """Update the planned speeds if a worker has had too large a share for several reviews in a row.

    Args:
        run: The run.
        workers: The workers that share a step.
        speeds: Their measured speeds.
        stride: The number of examples in a step.
        suited: The number of microbatches that a new plan would have.

    Returns:
        True if the caller must divide the coming steps anew, into `suited` microbatches.
    """
    count = run.microbatches
    shares = planned_shares(workers, count, stride / count)
    best, least = balance(speeds, suited, stride / suited)
    times = finish_times(speeds, shares, stride / count)
    equal = equal_shares(len(workers), suited)
    # A real step also has costs that no shares change, and that the prediction leaves out.
    step = max(least, *(speed.step for speed in speeds))
    limit = least + MIN_OVERLOAD * step
    if suited == count and max(finish_times(speeds, equal, stride / count)) <= limit:
        best = equal
    is_equal = all(best) and best == equal
    for worker, seconds in zip(workers, times, strict=True):
        if best == shares or (seconds <= limit and not is_equal):
            worker.overloads = 0
        elif seconds > CLEARLY_SLOWER * limit:
            worker.overloads += 2
        else:  # equal shares return whenever they overload nobody
            worker.overloads += 1 if is_equal else min((seconds - least) / step / FULL_OVERLOAD, 1)
    if all(worker.overloads < MIN_REVIEWS for worker in workers):
        return False
    for worker, speed in zip(workers, speeds, strict=True):
        worker.planned_speed = None if is_equal else speed
        worker.overloads = 0
    return True


def may_adapt(run: BaseRun, speeds: list[Speed]) -> bool:
    """Return True if the run may choose its number of microbatches by the workers' speeds."""
    if not (run.spec.elastic_microbatches and run.workers.are_mixed):
        return False
    are_unequal = max(speeds).example >= MIN_SPEED_RATIO * min(speeds).example
    return are_unequal or run.microbatches != len(speeds)


def most_microbatches(speeds: list[Speed], examples: int) -> int:
    """Return the most microbatches into which a step can be divided before overhead dominates them."""
    return int(min(speeds).example * examples / MIN_MICROBATCH_SECONDS)
