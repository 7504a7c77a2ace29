"""Reviews a run's speed: adapts its microbatches to unequal workers, and gives the user hints.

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
from paramserver.scheduler.dispatch.balancing import balance, suggest_microbatches
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.messages import Speed

MAX_INTERVAL, INTERVAL_FRACTION = 5.0, 0.1
"""Reviews are this many seconds apart at most, and otherwise this fraction of the training time. So a
new run adapts quickly, and one that has trained for a while ignores a short disturbance.
"""
MIN_SPEED_RATIO, MIN_REVIEWS, MIN_STEPS_TO_ADAPT = 1.1, 3, 3
"""The conditions for adapting the microbatches: the least ratio of the highest speed to the lowest, the
consecutive reviews that must find a better number, and the least steps that the attempt has trained.
"""
MIN_MICROBATCH_SECONDS = 0.02
"""Overhead dominates a microbatch that is shorter than this, so its measured speed decides nothing."""
MIN_STEPS, MIN_GAIN = 8, 0.2
"""The conditions for a hint: the least steps that the attempt has trained, and the least fraction by
which following the hint must be expected to shorten a step.
"""
MIN_SECONDS, MIN_PAUSES = 60.0, 10
"""The conditions for comparing a run with one of its workers: every worker has trained for this many
seconds, and for this many times the run's longest pause. So neither warming up nor a failover decides.
"""
UPDATE_SECONDS, UPDATE_SECONDS_PER_PARAMETER = 0.002, 5e-9
"""The time that a host alone would need for each update, beside computing the gradient. Nothing
measures it in a cluster, so these values are meant to be too high rather than too low.
"""


def review_speed(run: Run, now: float) -> None:
    """Adapt the microbatches and record the hints that have begun to apply, if a review is due."""
    if run.phase is not Phase.TRAIN or now < run.review_due or run.spec.runs_script:
        return
    run.review_due = now + min(INTERVAL_FRACTION * run.seconds(now), MAX_INTERVAL)
    step = run.step
    speeds = [w.speed for w in step.measured(run.workers) if w.speed is not None and w.speed.warm]
    if speeds and _may_adapt(run, speeds):
        _adapt(run, speeds, now)
    else:
        run.unsuited_reviews = 0
        _record_hint(run, "microbatches", _unequal_speeds(run, speeds), now)
    _record_hint(run, "alone", _faster_alone(run, now), now)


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
    if not run.spec.elastic_microbatches or run.step.number - run.step.first < MIN_STEPS_TO_ADAPT:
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
    return suggest_microbatches(speeds, stride, count, limit)


def _adapt(run: Run, speeds: list[Speed], now: float) -> None:
    """Change the number of microbatches if `MIN_REVIEWS` reviews in a row have found a better one."""
    better = _suited_microbatches(run, speeds)
    run.unsuited_reviews = run.unsuited_reviews + 1 if better != run.step.microbatches else 0
    if run.unsuited_reviews == MIN_REVIEWS:
        run.step.set_microbatches(better, "to suit the workers' speeds", run.journal, now)
        run.unsuited_reviews, run.has_adapted = 0, True
        run.revision += 1


def _unequal_speeds(run: Run, speeds: list[Speed]) -> str | None:
    """Return a hint if another number of microbatches would suit the BSP workers' speeds better."""
    step, stride, count = run.step, run.stride, run.step.microbatches
    if not 1 < len(speeds) <= count or step.number - step.first < MIN_STEPS:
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
    if together >= (1 - MIN_GAIN) * alone:
        return None
    digits = 0 if together >= 10 else 2
    return (
        f"the host of {name} would finish this run sooner alone: about {alone:,.{digits}f} "
        f"examples/s, against {together:,.{digits}f} with {len(workers)} workers"
    )
