"""Connects a run of either kind to the policy that sets workers aside; see `scheduler.spares`."""

from __future__ import annotations

from statistics import median_low

from paramserver.scheduler.machine.review import most_microbatches
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.safeguard import lone_hosts
from paramserver.scheduler.messages import Speed
from paramserver.scheduler.spares.choice import SpareLimits
from paramserver.scheduler.spares.model import StepModel, WorkerCost, spread_main_work


def spare_limits(run: BaseRun) -> SpareLimits:
    """Return the limits on which workers and hosts the run may set aside as spares."""
    least = run.spec.min_in_use
    return SpareLimits(
        workers=least,
        hosts=min(least, 2),
        lone_hosts=lone_hosts(run),
        required=run.required_workers,
        preferred=run.main_worker,
    )


def step_model(run: BaseRun) -> StepModel | None:
    """Return the model of the run's steps, or None until a worker has been measured."""
    model = assumed_model(run)
    is_measured = any(cost.speed.example for cost in model.workers.values())
    return model if run.batch_size and is_measured else None


def assumed_model(run: BaseRun) -> StepModel:
    """Return the model of the run's steps, in which a worker counts as typical until it is measured."""
    review = run.spare_review
    workers = run.workers
    costs = {name: WorkerCost(host, Speed()) for name, (host, _) in review.seen.items()}
    costs |= {one.id.name: WorkerCost(one.host, one.speed or Speed()) for one in workers.enabled}
    costs = {name: review.costs.get(name, cost) for name, cost in costs.items()}
    speeds = [cost.speed for cost in costs.values() if cost.speed.example] or [Speed()]
    typical = median_low(speeds)
    for name, (host, speed) in costs.items():
        if not speed.example or not speed.warm:
            costs[name] = WorkerCost(host, speed._replace(example=typical.example))
    if run.has_main_code and run.main_worker is not None and run.main_worker in costs:
        costs = spread_main_work(costs, run.main_worker)
    examples = max(run.stride, 1)
    payload = max(speed.payload for speed in speeds)
    count = run.microbatches
    most = run.max_microbatches if run.spec.elastic_microbatches else 0
    if not run.may_have_spares:
        count = examples
    elif workers.are_mixed:
        count = max(count, min(most_microbatches(speeds, examples), most))
    return StepModel(costs, workers.links, examples, count, payload, max_equal_shares=most)
