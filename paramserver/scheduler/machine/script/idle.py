"""Sets aside the workers that have no share of a script's local steps, and recalls them.

In a synchronous step, a worker without a share only receives the total. In a local step, its optimizer
needs a gradient of its own, so it repeats another worker's microbatch, and the others wait for that.

Such a worker therefore becomes a spare, and returns once it would shorten a step by `MIN_GAIN`, as
after the loss of another worker. Nothing else makes a spare, because the number of workers that share
the steps affects what is learned.
"""

from __future__ import annotations

from paramserver.scheduler.machine.safeguard import lone_hosts, may_train_alone
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.script.switching import keep_in_use
from paramserver.scheduler.machine.spare_review import (
    follow_membership,
    names_in_use,
    record_speeds,
    use_only,
)
from paramserver.scheduler.machine.spares import spare_limits, step_model
from paramserver.scheduler.spares.choice import MIN_GAIN
from paramserver.scheduler.spares.model import Names, StepModel
from paramserver.scheduler.spares.policy import EXPERIMENT_FRACTION, MAX_BACKOFF
from paramserver.scheduler.state.records import Worker

STEPS_OF_AN_EXPERIMENT = 20
"""The steps that may wait for a slow worker after its return, until it has been measured again."""


def review_idle_workers(run: ScriptRun, now: float) -> None:
    """Set aside the members without a share, and recall the spares that are needed."""
    plan = run.group.plan
    if run.finished or plan is None:
        return
    follow_membership(run, now)
    record_speeds(run)
    _forget_speeds_of_spares(run, now)
    measured = step_model(run)
    if measured is None:
        return
    model = measured.with_leveled_speeds()
    for name in sorted(model.workers.keys() & run.workers.spares.keys()):
        in_use = names_in_use(run)
        if _would_help(model, name, in_use):
            use_only(run, model, in_use | {name}, "it may get examples now", now)
    for peer, share in zip(plan.members, plan.shares, strict=True):
        worker = run.workers.active.get(peer)
        is_exempt = peer.name in run.workers.spares or peer.name in run.required_workers
        if worker is not None and not share and not is_exempt:
            _set_aside(run, model, worker, now)


def _would_help(model: StepModel, name: str, others: Names) -> bool:
    """Return True if the worker ``name`` would get a share that clearly relieves the ``others``."""
    names = others | {name}
    gain = model.predict(others).compute / model.predict(names).compute
    return name in model.sharing(names) and gain >= MIN_GAIN


def _set_aside(run: ScriptRun, model: StepModel, worker: Worker, now: float) -> None:
    """Make a spare of a member without a share, unless it is about to get one, or must stay."""
    name = worker.id.name
    others = names_in_use(run) - {name}
    if run.workers.is_disabled(worker):
        run.set_spares({**run.workers.spares, name: "it is disabled"}, now)
        return
    is_measured = {name, *others} <= run.spare_review.costs.keys()
    if not is_measured or _would_help(model, name, others):
        return
    hosts = model.hosts(others)
    is_lone = len(hosts) == 1 < len(model.hosts(model.workers))
    if is_lone and not hosts <= lone_hosts(run):
        keep_in_use(run, worker.id, "the only other host must not train alone", now)
    elif not spare_limits(run).allow(model, others):
        keep_in_use(run, worker.id, f"cluster.min_in_use is {run.spec.min_in_use}", now)
    elif not is_lone or may_train_alone(run, min(hosts), now):
        _schedule_experiment(run, model, name, now)
        use_only(run, model, others, "it gets no examples, so it waits as a spare", now)


def _schedule_experiment(run: ScriptRun, model: StepModel, name: str, now: float) -> None:
    """Put off the next experiment of a new spare, to stay within `EXPERIMENT_FRACTION` of the time."""
    policy = run.spare_review.policy
    compute, _, _ = model.costs_of(name)
    lost = STEPS_OF_AN_EXPERIMENT * compute / len(model.workers)
    policy.retried_at = run.seconds(now)
    policy.paid_at = max(policy.paid_at, run.seconds(now)) + lost / EXPERIMENT_FRACTION


def _forget_speeds_of_spares(run: ScriptRun, now: float) -> None:
    """Now and then, let the spares count as typical workers, because they may have become faster."""
    policy = run.spare_review.policy
    if run.workers.spares and run.seconds(now) >= policy.retry_at:
        policy.retried_at = run.seconds(now)
        policy.retry_after = min(2 * policy.retry_after, MAX_BACKOFF)
        for name in run.workers.spares:
            run.spare_review.costs.pop(name, None)
