"""Task assignment and straggler mitigation.

A worker can send heartbeats yet make no progress, for example because a shard is unreachable from
it or its device hangs. If another worker is idle meanwhile, the first worker is reported as a
straggler and its task is reassigned. In BSP and in evaluation both workers may run the task, and
the first result wins. In SSP and ASP the straggler is evicted, because its minibatches may be
pushed again only after the shards have fenced it off. A BSP worker without microbatches is
calibrated now and then: it computes a microbatch only to measure its speed, so that it gets work again
once it is fast enough.

A slow device or a large task is not a fault. The task timeout is `STRAGGLER_FACTOR` times the
longest recent task of any worker, and at least the run's timeout. A
worker that keeps no other worker waiting, such
as the only worker, is never a straggler. Nor is a slow link a fault: while heartbeats report that a
transfer makes progress, the task timeout starts over.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.base import STRAGGLER_FACTOR, PeerId
from paramserver.config import Phase
from paramserver.scheduler.machine.instructions import Assign, PermitPull
from paramserver.scheduler.machine.table import deltas
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Calibrate, Finished, InitWeights, StepProgress, Work
from paramserver.scheduler.state.records import Worker

MIN_CALIBRATION_INTERVAL = 1.0
"""The initial seconds between two speed measurements of a BSP worker that has no microbatches.

The interval doubles after each measurement.
"""
MAX_CALIBRATION_INTERVAL = 60.0
"""The most seconds between two speed measurements. A spare waits this long in addition."""


def assign_tasks(run: TableRun, idle: Iterable[PeerId], now: float) -> None:
    """Assign a task to each of the `idle` workers for which one is available."""
    for peer in idle:
        worker = run.workers.active[peer]
        if (task := _next_task(run, worker, now)) is None:
            worker.assigned_at = None
            continue
        del run.idle[peer]
        if worker.assigned_at is None:
            worker.assigned_at = worker.stepped_at = now
        run.instructions.append(Assign(peer, task))


def permit_pull(run: TableRun, peer: PeerId, step: int, now: float) -> None:
    """Allow an SSP worker to pull the weights for `step`, and record how stale they may be."""
    worker = run.workers.active.get(peer)
    bound = run.ranges.bound
    if worker is not None and worker.assigned_at is None and peer not in run.idle:
        worker.assigned_at = now
    min_step = step if bound.min_step is None else bound.min_step
    run.statistics.max_lead = max(run.statistics.max_lead, step - min_step)
    run.instructions.append(PermitPull(peer, min_step, bound.chain_version))


def record_completion(run: TableRun, worker: Worker, pushes: int, now: float) -> None:
    """Update a worker's speed estimates after it reported results covering `pushes` pushes.

    A straggler that finished within the task timeout becomes a regular worker again.
    """
    if worker.assigned_at is not None:
        elapsed = now - worker.assigned_at
        if worker.straggling is not None and elapsed <= _task_timeout(run):
            worker.straggling = None
        run.workers.task_seconds[worker.id.name] = elapsed
        worker.assigned_at = now
        if pushes:
            worker.push_seconds = elapsed / pushes


def record_progress(
    run: TableRun, worker: Worker, progress: StepProgress, now: float, *, computed: bool
) -> None:
    """Record a BSP worker's position, and reassign its microbatches if it holds up the step.

    Args:
        run: The run.
        worker: The worker.
        progress: Its position.
        now: Current time in seconds.
        computed: Whether it has finished a microbatch since its last report.
    """
    failing = worker.transient_error is not None
    if computed and not failing:
        record_completion(run, worker, 0, now)
    if progress.step > worker.step and not failing:
        worker.stepped_at = now
        worker.calibrations = 0
        worker.calibrate_at = now
    worker.step = progress.step
    worker.plan_done = progress.plan
    if failing:
        worker.assigned_at = worker.stepped_at
    elif progress.remaining is None:
        worker.assigned_at = None  # it waits for other workers, or its request will time out
    else:
        if worker.assigned_at is None:
            worker.assigned_at = now
        if run.step.should_take_over(worker, progress.remaining, run.workers):
            run.step.reclaim(worker, run.workers)
            run.needs_scheduling = True


def postpone_calibration(worker: Worker, now: float) -> None:
    """Schedule a worker's next speed measurement, doubling the interval up to a limit."""
    interval = MIN_CALIBRATION_INTERVAL * 2 ** min(worker.calibrations - 1, 30)
    worker.calibrate_at = now + min(interval, MAX_CALIBRATION_INTERVAL)


def reassign(run: TableRun, now: float, *, shards_in_doubt: bool = False) -> dict[PeerId, str]:
    """Give the tasks of workers that are overdue to other workers, if any worker is idle.

    The result maps each worker that was newly found to be a straggler to the reason. With
    `shards_in_doubt`, no worker is evicted; see `Tick`.
    """
    run.has_stalled_worker = False
    if run.in_bsp and run.idle:
        run.needs_scheduling = True  # a calibration may be due
    workers = [worker for worker in run.workers.active.values() if worker.straggling is None]
    waiting = (w for w in workers if w.assigned_at is None and not run.workers.is_disabled(w))
    if run.finished or not any(waiting):
        return {}
    timeout = _task_timeout(run)
    reasons = {}
    for worker in workers:
        if run.workers.is_spare(worker) and not _has_task(run, worker):
            continue  # nobody waits for its calibration
        elapsed = now - worker.assigned_at if worker.assigned_at is not None else 0.0
        error = worker.transient_error
        if error is None and worker.transferred_at is not None:
            elapsed = min(elapsed, now - worker.transferred_at)
        if elapsed > (timeout if error is None else run.spec.timeout):
            if shards_in_doubt and _evicts_stragglers(run):
                run.has_stalled_worker = True
                continue
            reasons[worker.id] = f"no progress for {elapsed:.1f} s{f': {error}' if error else ''}"
            # The worker may just be slow: allow more time next time, so it eventually finishes.
            run.workers.task_seconds[worker.id.name] = elapsed
            _mark_straggler(run, worker, reasons[worker.id], now)
    return reasons


def _has_task(run: TableRun, worker: Worker) -> bool:
    """Return True if the run expects a result from a worker."""
    if run.phase is Phase.INITIALIZE:
        return run.initializer == worker.id
    return run.step.has_work(worker.id) or worker.assignment is not None


def _next_task(run: TableRun, worker: Worker, now: float) -> Work | None:
    workers = run.workers
    if worker.is_unconfirmed and not run.finished:
        return None
    if run.phase is Phase.TRAIN:
        if run.in_bsp:
            return _next_bsp_task(run, worker, now)
        worker.straggling = None  # no other worker duplicates its task now, so start afresh
        if run.spec.has_async_deltas:
            return deltas.first_plan(run, worker, now)
        stopping = run.stopped_because is not None or workers.is_disabled(worker)
        count = workers.enabled_count
        return run.ranges.task_for(worker, run.stride, count, run.statistics, stopping=stopping)
    if run.finished:
        return Finished(run.status, run.error)
    if run.phase is Phase.SOLVE:
        return None
    # A new spare must be able to retry the task that it still has, which no other worker would get.
    is_finishing = workers.is_spare(worker) and worker.straggling is None and _has_task(run, worker)
    if not workers.is_eligible(worker) and not is_finishing:
        return None
    if run.phase is not Phase.INITIALIZE:
        return run.evaluations.task_for(worker, run.final_step, run.ranges)
    # One worker initializes the weights, unless the driver restores them.
    if run.spec.resumed or run.initializer not in (None, worker.id):
        return None
    run.initializer = worker.id
    return InitWeights(run.spec.seed)


def _next_bsp_task(run: TableRun, worker: Worker, now: float) -> Work | None:
    """Return a BSP worker's next task, or None if it must wait.

    A worker that has microbatches assigned is told to compute them, unless it has already done so. Any
    other worker is told to measure its speed (`Calibrate`) when a measurement is due.
    """
    if run.step.has_work(worker.id):
        return run.step.plan_for(worker, run.workers) if worker.plan_done != worker.plan else None
    is_spare = run.workers.is_spare(worker)
    due = worker.calibrate_at + (MAX_CALIBRATION_INTERVAL if is_spare else 0.0)
    if now < due or not run.step.assignments or run.workers.is_disabled(worker):
        return None
    worker.calibrations += 1
    postpone_calibration(worker, now)  # in case this one fails
    # Not the window's own first step, which may be the short one at the end of an epoch.
    window = run.step.assignments[-1].window
    window = window._replace(start=0, stop=min(window.stride, run.spec.examples))
    return Calibrate(window, is_spare)


def _task_timeout(run: TableRun) -> float:
    """Return the seconds that a task may take before its worker counts as a straggler."""
    seconds = run.workers.task_seconds
    slowest = max((seconds.get(peer.name, 0.0) for peer in run.workers.eligible()), default=0.0)
    return max(run.spec.timeout, STRAGGLER_FACTOR * slowest)


def _evicts_stragglers(run: TableRun) -> bool:
    return run.phase is Phase.TRAIN and not run.in_bsp


def _mark_straggler(run: TableRun, worker: Worker, reason: str, now: float) -> None:
    if _evicts_stragglers(run):
        run.evict(worker.id, reason, now)
        return
    worker.straggling = reason
    if run.initializer == worker.id:
        run.initializer = None
    reclaim(run, worker)


def reclaim(run: TableRun, worker: Worker) -> None:
    """Give a worker's microbatches and evaluation range to the other workers.

    The worker may still finish them. Whichever result arrives first is used.
    """
    run.step.reclaim(worker, run.workers)
    if worker.assignment is not None and worker.assignment.evaluate:
        run.evaluations.requeue(worker.assignment)
    run.reschedule()
