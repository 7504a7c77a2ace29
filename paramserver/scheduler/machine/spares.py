"""Connects a run of either kind to the policy that sets workers aside; see `scheduler.spares`."""

from __future__ import annotations

from paramserver.scheduler.dispatch.balancing import measured_speeds
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.machine.safeguard import lone_hosts
from paramserver.scheduler.spares.choice import SpareLimits
from paramserver.scheduler.spares.model import StepModel, WorkerCost


def spare_limits(run: Run) -> SpareLimits:
    """Return what the run must keep in use."""
    least = run.spec.min_in_use
    return SpareLimits(workers=least, hosts=min(least, 2), lone_hosts=lone_hosts(run))


def step_model(run: Run) -> StepModel | None:
    """Return the model of the run's steps, or None until a worker has been measured."""
    workers = run.workers.enabled
    if not run.batch_size or not any(worker.speed for worker in workers):
        return None
    speeds = measured_speeds(workers)
    costs = {
        worker.id.name: WorkerCost(worker.host, speed)
        for worker, speed in zip(workers, speeds, strict=True)
    }
    payload = max(speed.payload for speed in speeds)
    return StepModel(costs, run.workers.links, run.batch_size, run.microbatches, payload)


def measured_step(run: Run) -> float | None:
    """Return the measured seconds of a step with the workers in use, or None if that is unknown."""
    return max((w.speed.step for w in run.workers.in_use if w.speed), default=0.0) or None
