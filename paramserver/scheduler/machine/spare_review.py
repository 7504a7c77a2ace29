"""Feeds the policy for spares with a run's measurements, and carries out its decisions."""

from __future__ import annotations

import math
from dataclasses import replace

from paramserver.scheduler.dispatch.balancing import planned_shares
from paramserver.scheduler.machine.explanation import review_explanation
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.safeguard import may_train_alone
from paramserver.scheduler.machine.spares import assumed_model, spare_limits, step_model
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.spares.choice import best_subset
from paramserver.scheduler.spares.model import Names, StepModel, WorkerCost
from paramserver.scheduler.spares.policy import Situation
from paramserver.scheduler.spares.reasons import (
    describe_advice,
    describe_change,
    describe_switch,
    spare_reason,
)

MAX_SWITCH_SECONDS = 600.0
"""An experiment whose switch has not taken effect after this long ends without a verdict."""
ADVICE_INTERVAL = 15.0
"""Seconds of training between two searches for workers that the user should remove."""
ADVICE_STREAK = 4
"""The number of searches in a row that must find such workers before the user is told."""


def review_spares(run: BaseRun, now: float) -> None:
    """Set workers aside or use them again, or else advise the user to. Call this on every tick."""
    if run.finished:
        return
    follow_membership(run, now)
    if not _take_sample(run, now):
        return
    record_speeds(run)
    model = step_model(run)
    if model is None or len(model.workers) < 2:
        run.explanations = ()
        return
    situation = _situation(run, model.without_noise())
    policy = run.spare_review.policy
    seconds = run.statistics.seconds(run.statistics.last_step_at)
    switch = policy.review(situation, seconds)
    if switch is None:
        _advise(run, situation, now)
        review_explanation(run, Situation(model, situation.in_use, situation.limits), now)
        return
    names = frozenset(switch.names)
    hosts = model.hosts(names)
    is_lone = len(hosts) == 1 and hosts != model.hosts(model.workers)
    if is_lone and not may_train_alone(run, min(hosts), now):
        return
    policy.begin(switch, situation, seconds)
    use_only(run, model, names, describe_switch(switch), now)


def follow_membership(run: BaseRun, now: float) -> None:
    """Note which workers have come or gone, and recall spares if too few are left in use."""
    has_lost_host = _follow_workers(run, now)
    if run.workers.spares:
        _keep_limits(run, now, has_lost_host=has_lost_host)


def names_in_use(run: BaseRun) -> Names:
    """Return the names of the workers in use, including those that are restarting."""
    return frozenset(run.spare_review.seen.keys() - run.workers.spares.keys())


def _follow_workers(run: BaseRun, now: float) -> bool:
    """Update the workers that the policy can choose from; return True if a host in use has gone."""
    review = run.spare_review
    workers = run.workers
    previous = names_in_use(run)
    hosts = {review.seen[name][0] for name in previous}
    seen = {worker.id.name: (worker.host, now) for worker in workers.enabled}
    absent = review.seen.keys() - seen.keys() - workers.disabled
    if absent:
        causes = {peer.name: eviction.cause for peer, eviction in workers.evicted.items()}
        preparing = workers.live_preparations(now)
        for name in sorted(absent):
            is_due = name in preparing or now - review.seen[name][1] < run.spec.recovery_timeout
            if is_due and causes.get(name) in ("restarting", "switching"):
                seen[name] = review.seen[name]
            elif name not in workers.spares:
                review.costs.pop(name, None)
    review.seen = seen
    in_use = names_in_use(run)
    if in_use != previous:
        review.policy.interrupt(run.statistics.steps)
    if previous - in_use:
        review.policy.record_loss()
    return bool(hosts - {seen[name][0] for name in in_use})


def _keep_limits(run: BaseRun, now: float, *, has_lost_host: bool) -> None:
    """Put the best spares back to work at once if too few workers or hosts are in use."""
    model = assumed_model(run)
    in_use = names_in_use(run)
    limits = spare_limits(run)
    if has_lost_host:  # nothing has shown that the host that is left is faster alone
        limits = replace(limits, lone_hosts=frozenset())
    if limits.allow(model, in_use):
        return
    limits = replace(limits, required=limits.required | in_use)
    everyone = frozenset(model.workers)
    names = best_subset(model, everyone, in_use, limits, lambda one: model.predict(one).seconds)
    run.spare_review.policy.interrupt(run.statistics.steps)
    use_only(run, model, names, "too few workers or hosts are in use", now)


def use_only(run: BaseRun, model: StepModel, names: Names, why: str, now: float) -> None:
    """Make spares of all workers but ``names``, and tell the user."""
    old = {name: reason for name, reason in run.workers.spares.items() if name in model.workers}
    spares = {
        name: old.get(name) or spare_reason(model, name, names)
        for name in sorted(model.workers.keys() - names)
    }
    run.journal.record_spares(len(spares), f"{describe_change(old, spares)}: {why}", now)
    run.explanations = ()
    run.explanation_due = 0.0
    run.set_spares(spares, now)


def _take_sample(run: BaseRun, now: float) -> bool:
    """Time the run's steps; return True if there is a new sample."""
    review = run.spare_review
    policy = review.policy
    statistics = run.statistics
    workers = run.workers.in_use
    if run.batch_size != review.batch_size:
        review.batch_size = run.batch_size
        policy.forget(statistics.steps)
    if not workers:
        return False
    if run.is_switching or len(workers) < len(names_in_use(run)):
        policy.timer.disturbed_at = run.seconds(now)
        if (
            policy.experiment is not None
            and run.seconds(now) > policy.experiment.began + MAX_SWITCH_SECONDS
        ):
            policy.experiment = None
    speeds = [worker.speed or Speed() for worker in workers]
    return policy.timer.record(
        statistics.steps,
        statistics.seconds(statistics.last_step_at),
        plain=max(speed.step for speed in speeds),
        periodic=max(speed.periodic for speed in speeds),
    )


def record_speeds(run: BaseRun) -> None:
    """Add the workers' latest speeds to their moving averages."""
    costs = run.spare_review.costs
    usage = run.statistics.time_usage.workers
    for worker in run.workers.enabled:
        name = worker.id.name
        speed = worker.speed
        if speed is None and not run.may_have_spares and worker.examples and name in usage:
            speed = Speed(usage[name].compute / worker.examples)  # only BSP workers report one
        if speed is not None and speed.warm:
            costs[name] = WorkerCost(worker.host, speed).smoothed(costs.get(name))


def _situation(run: BaseRun, model: StepModel) -> Situation:
    in_use = names_in_use(run)
    limits = spare_limits(run)
    if not run.may_have_spares:
        return Situation(model, in_use, replace(limits, workers=len(model.workers)))
    statistics = run.statistics
    remaining = (statistics.total_examples - statistics.examples) / model.examples
    if remaining < 0:  # the run's length is unknown
        remaining = math.inf
    workers = run.workers.in_use
    size = model.examples / run.microbatches
    shares = planned_shares(workers, run.microbatches, size)
    longest = max(
        share * size * model.workers[worker.id.name].speed.example
        for worker, share in zip(workers, shares, strict=True)
    )
    imbalance = max(longest - model.predict(in_use).compute, 0.0)
    return Situation(model, in_use, limits, remaining, imbalance)


def _advise(run: BaseRun, situation: Situation, now: float) -> None:
    """Tell the user, once, if the run would be faster without workers that it may not set aside."""
    review = run.spare_review
    if review.advise_at is None or run.seconds(now) < review.advise_at:
        return
    review.advise_at = run.seconds(now) + ADVICE_INTERVAL
    better = review.policy.advice(situation)
    review.advice_streak = 0 if better is None else review.advice_streak + 1
    if better is None or review.advice_streak < ADVICE_STREAK:
        return
    review.advise_at = None
    why = "its number of workers affects what it learns, so it keeps them"
    if run.may_have_spares:
        why = "it keeps the workers that you have asked for, unless you set cluster.min_in_use=1"
    advice = describe_advice(situation.model, situation.in_use, better)
    run.journal.record_hint(f"{advice}; {why}", now)
    run.revision += 1
