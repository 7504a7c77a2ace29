"""Hints: notices in the journal that tell the user why a run is slower than it could be.

A hint never changes the run, and each one appears at most once per attempt. The checks run on a timer
rather than for each report, because they take longer than assigning a step does.
"""

from __future__ import annotations

from paramserver.config import Phase
from paramserver.scheduler.advice import microbatches_setting
from paramserver.scheduler.dispatch.balancing import balance, suggest_microbatches
from paramserver.scheduler.machine.run import Run

INTERVAL = 5.0
"""Seconds between two checks."""
MIN_GAIN = 0.2
"""The least fraction by which following a hint must be expected to shorten a step."""
MIN_STEPS, MIN_MICROBATCH_SECONDS = 8, 0.02
"""The conditions for advising another number of microbatches: the least steps that the attempt has
trained, and the least seconds that a microbatch takes. Overhead dominates shorter microbatches.
"""
MIN_SECONDS, MIN_PAUSES = 60.0, 10
"""The conditions for comparing a run with one of its workers: every worker has trained for this many
seconds, and for this many times the run's longest pause. So neither warming up nor a failover decides.
"""
UPDATE_SECONDS, UPDATE_SECONDS_PER_PARAMETER = 0.002, 5e-9
"""The time that a host alone would need for each update, beside computing the gradient. Nothing
measures it in a cluster, so these values are meant to be too high rather than too low.
"""


def record_hints(run: Run, now: float) -> None:
    """Add the hints that have begun to apply to the journal, if a check is due."""
    if run.phase is not Phase.TRAIN or now < run.hints_due or run.workers.enabled_count < 2:
        return
    run.hints_due = now + INTERVAL
    for name, check in (("microbatches", _unequal_speeds), ("alone", _faster_alone)):
        if name not in run.hinted and (message := check(run, now)) is not None:
            run.hinted.append(name)
            run.journal.record_hint(message, now)
            run.revision += 1


def _unequal_speeds(run: Run, _: float) -> str | None:
    """Return a hint if another number of microbatches would suit the BSP workers' speeds better."""
    step, stride, count = run.step, run.stride, run.step.microbatches
    if run.spec.runs_script and run.spec.elastic_microbatches:  # the plan follows the speeds itself
        return None
    speeds = [w.speed for w in step.measured(run.workers) if w.speed is not None and w.speed.warm]
    if not 1 < len(speeds) <= count or step.number - step.first < MIN_STEPS:
        return None
    if min(speeds).example * stride / count < MIN_MICROBATCH_SECONDS:
        return None
    better, seconds = suggest_microbatches(speeds, stride, stride // run.spec.local_steps)
    gain = 1 - seconds / balance(speeds, count, stride / count).seconds
    if gain < MIN_GAIN:
        return None
    return (
        f"the workers' speeds differ: {microbatches_setting(run.spec, better)} would shorten a step "
        f"by up to {100 * gain:.0f} %"
    )


def _faster_alone(run: Run, now: float) -> str | None:
    """Return a hint if the fastest worker would train faster without the others and their network."""
    spec, statistics, seconds = run.spec, run.statistics, run.seconds(now)
    workers, usage = run.workers.enabled, statistics.time_usage.workers
    # What a solver, a sparse table or a script costs alone does not follow from the compute time.
    if spec.uses_solver or spec.table.rows or spec.runs_script:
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
