"""Reviews a run's speed: adapts the shares and microbatches to unequal workers, and gives hints.

Built-in runs and scripts are balanced alike. Their workers start with equal shares. A worker is
*overloaded* if, by the newest measurements, other shares would end the step clearly before that worker
does. Only when the same worker has been overloaded in several reviews in a row, each after a further
step, do the measurements become the planned speeds, which decide the shares. So neither a slow first
step nor noise that hits the workers in turn takes work from any of them.

The number of microbatches affects rounding, so a run that adapts it has a result that depends on
timing. Only a run with `RunSpec.elastic_microbatches` does so, and only if its workers differ in speed,
and also in their hosts or their kinds of device. Equal devices on one host differ only by passing load,
which must not change the model that a seed gives.

A hint is a notice in the journal that says why a run is slower than it could be. It never changes the
run, and each one appears at most once per attempt.

Reviews run on a timer rather than for each report, because they take longer than assigning a step does.
"""

from __future__ import annotations

from paramserver.config import Phase
from paramserver.scheduler.advice import microbatches_setting
from paramserver.scheduler.dispatch.balancing import (
    CLEARLY_SLOWER,
    balance,
    equal_shares,
    finish_times,
    measured_speeds,
    planned_shares,
    suggest_microbatches,
)
from paramserver.scheduler.dispatch.step import COLD_STEPS
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.state.records import Worker

MAX_INTERVAL, INTERVAL_FRACTION = 5.0, 0.1
"""`review_speed` runs at intervals of `INTERVAL_FRACTION` of the training time so far, but at least
every `MAX_INTERVAL` seconds.

So a new run adapts quickly, and one that has trained for a while ignores a short disturbance.
"""
MIN_OVERLOAD, FULL_OVERLOAD, MIN_REVIEWS = 0.05, 0.15, 3
"""A worker is overloaded if it delays a step by the first fraction. A delay of the second fraction must
last for `MIN_REVIEWS` reviews, and a smaller one for proportionally more. A review that finds the
worker `CLEARLY_SLOWER` counts twice.
"""
MIN_SPEED_RATIO = 1.1
"""The least ratio of the highest speed to the lowest for which the microbatches are adapted."""
MIN_MICROBATCH_SECONDS = 0.02
"""Overhead dominates a microbatch that is shorter than this, so its measured speed decides nothing."""
MERGED_MICROBATCHES = 16
"""The microbatches per worker into which a script's step is divided among unequal workers."""
MIN_STEPS, MIN_GAIN = 8, 0.2
"""The conditions for a hint: the least steps that the attempt has trained, and the least fraction by
which following the hint must be expected to shorten a step.
"""
MIN_SECONDS, MIN_PAUSES = 60.0, 10
"""The hint that one host alone would be faster is given only after every worker has trained for
`MIN_SECONDS`, and for `MIN_PAUSES` times the run's longest pause.

That keeps warming up or a failover from causing the hint.
"""
MIN_GAIN_ALONE = 0.1
"""The hint that one host alone would be faster is given only if the run is slower by this fraction.

It is below `MIN_GAIN` because the host's speed is underestimated: in a cluster, its shard and its
transfers take CPU time from its computation.
"""
UPDATE_SECONDS, UPDATE_SECONDS_PER_PARAMETER = 0.002, 5e-9
"""The time that a host alone would need for each update, beside computing the gradient. Nothing
measures it in a cluster, so these values are meant to be too high rather than too low.
"""


def review_speed(run: Run, now: float) -> None:
    """Rebalance the microbatches among unequal workers, and give the user hints on a slow run.

    Call this periodically. It does nothing unless the run is training and `Run.review_due` has passed.
    """
    if run.phase is not Phase.TRAIN or now < run.review_due:
        return
    run.review_due = now + min(INTERVAL_FRACTION * run.seconds(now), MAX_INTERVAL)
    step, is_script = run.step, run.spec.runs_script
    workers = run.replicas.usable(run.workers) if is_script else step.measured(run.workers)
    is_fresh = step.number > run.reviewed_step and step.number - step.first >= COLD_STEPS
    if is_fresh and any(worker.speed and worker.speed.warm for worker in workers):
        run.reviewed_step = step.number
        _review_shares(run, workers, now)
    if not is_script:
        _record_hint(run, "alone", _faster_alone(run, now), now)


def _review_shares(run: Run, workers: list[Worker], now: float) -> None:
    """Count the workers' overloads, and replan if one of them has lasted."""
    stride, count = run.stride, run.step.microbatches
    shares = planned_shares(workers, count, stride / count)
    speeds = (
        _script_speeds(workers, shares, now) if run.spec.runs_script else measured_speeds(workers)
    )
    if _may_adapt(run, speeds):
        if run.spec.runs_script:  # each worker sends one sum, whatever its share
            speeds = [Speed(speed.example) for speed in speeds]
        suited = _suited_microbatches(run, speeds)
    else:
        suited = count
        _record_hint(run, "microbatches", _unequal_speeds(run, speeds), now)
    best, least = balance(speeds, suited, stride / suited)
    times, equal = finish_times(speeds, shares, stride / count), equal_shares(len(workers), suited)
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
    if any(worker.overloads >= MIN_REVIEWS for worker in workers):
        for worker, speed in zip(workers, speeds, strict=True):
            worker.planned_speed = None if is_equal else speed
            worker.overloads = 0
        _replan(run, suited, now)


def _script_speeds(workers: list[Worker], shares: list[int], now: float) -> list[Speed]:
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


def _replan(run: Run, count: int, now: float) -> None:
    """Divide the coming steps into `count` microbatches, and those by the planned speeds."""
    run.has_adapted |= count != run.step.microbatches
    if run.replicas.plan is not None:
        run.replicas.publish(run.replicas.plan, count, run.workers, now)
    elif count != run.step.microbatches:
        run.step.set_microbatches(count, "to suit the workers' speeds", run.journal, now)
    run.step.redistribute(run.workers)
    run.reschedule()


def _record_hint(run: Run, name: str, message: str | None, now: float) -> None:
    if message is not None and name not in run.hinted:
        run.hinted.append(name)
        run.journal.record_hint(message, now)
        run.revision += 1


def _may_adapt(run: Run, speeds: list[Speed]) -> bool:
    """Return True if the run may choose its number of microbatches by the workers' speeds.

    Equal workers keep the number that the run started with, so that a failure does not change its
    result. Once the number has changed, it must be able to change back.
    """
    if not run.spec.elastic_microbatches:
        return False
    mixed = len({(worker.host, worker.device_kind) for worker in run.workers.enabled}) > 1
    unequal = max(speeds).example >= MIN_SPEED_RATIO * min(speeds).example
    changed = run.step.microbatches != run.spec.table.microbatches
    return run.has_adapted or (mixed and (unequal or changed))


def _suited_microbatches(run: Run, speeds: list[Speed]) -> int:
    """Return the number of microbatches that suits the speeds; the current one if steps are short."""
    stride, count = run.stride, run.step.microbatches
    limit = int(min(speeds).example * stride / MIN_MICROBATCH_SECONDS)
    if limit < len(speeds):
        return count
    limit = min(limit, stride // run.spec.local_steps)
    if not run.spec.runs_script:
        return suggest_microbatches(speeds, stride, count, limit)
    # A script's worker merges its microbatches, so more of them cost nothing. Fewer might not fit.
    fine = max(min(MERGED_MICROBATCHES * len(speeds), limit), count)
    after, before = (balance(speeds, n, stride / n).seconds for n in (fine, count))
    return fine if after < (1 - MIN_OVERLOAD) * before else count


def _unequal_speeds(run: Run, speeds: list[Speed]) -> str | None:
    """Return a hint if another number of microbatches would suit the BSP workers' speeds better."""
    step, stride, count = run.step, run.stride, run.step.microbatches
    if not 1 < len(speeds) <= count or step.number - step.first < MIN_STEPS or run.spec.runs_script:
        return None
    if (better := _suited_microbatches(run, speeds)) == count:
        return None
    after, before = (balance(speeds, n, stride / n).seconds for n in (better, count))
    if (gain := 1 - after / before) < MIN_GAIN:
        return None
    return (
        f"the workers' speeds differ: {microbatches_setting(run.spec, better)} would shorten a step "
        f"by up to {100 * gain:.0f} %"
    )


def _faster_alone(run: Run, now: float) -> str | None:
    """Return a hint if the fastest worker would train faster without the others and their network."""
    spec, statistics, seconds = run.spec, run.statistics, run.seconds(now)
    workers, usage = run.workers.enabled, statistics.time_usage.workers
    # What a solver or a sparse table costs on one host does not follow from the workers' compute time.
    if spec.uses_solver or spec.table.rows or len(workers) < 2:
        return None
    present = seconds - max(worker.seconds_at_join for worker in workers)
    if present < max(MIN_SECONDS, MIN_PAUSES * statistics.longest_pause):
        return None
    # The first rate is too low after a slower attempt, and the second after workers have left.
    together = max(
        statistics.examples / seconds,
        sum(worker.examples / (seconds - worker.seconds_at_join) for worker in workers),
    )
    update = (UPDATE_SECONDS + UPDATE_SECONDS_PER_PARAMETER * spec.table.size) / run.stride
    rates = [
        (1 / (usage[name].compute / worker.examples + update), name)
        for worker in workers
        if (name := worker.id.name) in usage and worker.examples
    ]
    alone, name = max(rates, default=(0.0, ""))
    if together >= (1 - MIN_GAIN_ALONE) * alone:
        return None
    digits = 0 if together >= 10 else 2
    return (
        f"the host of {name} would finish this run sooner alone: about {alone:,.{digits}f} "
        f"examples/s, against {together:,.{digits}f} with {len(workers)} workers"
    )
