"""Plans the work of SSP and ASP workers that push deltas, and says if more workers will not pay.

Such a worker gets a `DeltaPlan` as its task, and a new one in reply to each report while it trains.
`paramserver.scheduler.dispatch.deltas` sizes its assignments.
"""

from __future__ import annotations

from paramserver.base import STRAGGLER_FACTOR
from paramserver.scheduler.advice import surplus_advice, waiting_advice
from paramserver.scheduler.dispatch.deltas import size_assignment
from paramserver.scheduler.dispatch.local_steps import most_steps
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import AssignedRange, DeltaPlan, DeltaProgress, Report
from paramserver.scheduler.state.records import Worker

TIMING_LIFETIME = 10
"""How long a worker's slowness may keep it idle, in durations of its step.

It then takes one step, because it may have been slow only for a moment.
"""
MIN_STEP_SECONDS = 1e-9
"""Stands in for a step that the clock could not resolve."""
MIN_COMPUTING_SHARE = 0.5
"""A run whose workers compute for less than this share of their time gets a hint."""
CYCLES_BEFORE_HINT = 12
"""The cycles of each worker that the hint waits for. A resumed run's first pull lasts about five."""


def first_plan(run: TableRun, worker: Worker, now: float) -> DeltaPlan | None:
    """Return an idle worker's task, or None if it must wait.

    A worker that has abandoned a task still holds those assignments, and gets them again.
    """
    _advise_on_surplus(run, now)
    if not worker.training and not _extend(run, worker, 0, now):
        return None
    return _plan(run, worker, known=0, drained=False)


def next_plan(run: TableRun, worker: Worker, progress: DeltaProgress, now: float) -> DeltaPlan:
    """Return the reply to a worker that reports while it trains.

    If it holds an assignment that it does not know, an earlier reply was lost, and is repeated.
    """
    held = worker.training
    drained = not held
    if held and progress.wants_more and held[-1].number <= progress.known:
        drained = not _extend(run, worker, progress.queued, now)
    return _plan(run, worker, known=progress.known, drained=drained)


def _plan(run: TableRun, worker: Worker, *, known: int, drained: bool) -> DeltaPlan:
    """Return a plan that lists the worker's assignments after the number ``known``."""
    new = [one for one in worker.training if one.number > known]
    sharing = _sharing(run)
    return DeltaPlan(
        ranges=[AssignedRange(one.number, one.epoch, one.position, one.span.stop) for one in new],
        drained=drained,
        batch_size=run.batch_size,
        workers=max(len(sharing), 1),
        rank=_rank(worker, sharing),
        max_steps=_max_steps(run, worker),
        step=worker.step,
        schedule_offset=run.statistics.schedule_offset,
        learning_rate=run.statistics.fixed_rate,
    )


def _extend(run: TableRun, worker: Worker, queued: int, now: float) -> bool:
    """Give another assignment to a worker with ``queued`` untrained examples, if it may have one."""
    sharing = _sharing(run)
    peers = [one for one in sharing if one is not worker]
    if run.stopped_because is not None or len(peers) == len(sharing):
        return False
    share = run.spec.share_of(run.batch_size, len(sharing), _rank(worker, sharing))
    own = worker.step_seconds
    steps = 1
    if own is not None:
        unassigned = run.ranges.until_barrier(run.statistics.epochs_done)
        others = [one.step_seconds or own for one in peers]
        steps = size_assignment(own, others, queued / share, unassigned / share)
        if now >= worker.timed_at + TIMING_LIFETIME * own:
            steps = max(steps, 1)
    # An example's place in the run decides its learning rate, so the workers must stay close together.
    steps = min(steps, most_steps(_steps_per_worker(run)))
    return steps > 0 and run.ranges.extend(worker, steps * share, run.statistics)


def _sharing(run: TableRun) -> list[Worker]:
    """Return the workers that get a share of the batch.

    If it has too few examples for all, the oldest get one, unless they are stragglers. Taking turns
    would cost accuracy, because a worker would come back with an outdated momentum.
    """
    workers = run.workers.in_use
    most = run.spec.most_shares(run.batch_size)
    if len(workers) <= most:
        return workers
    fastest = min((one.step_seconds for one in workers if one.step_seconds), default=0.0)

    def order(worker: Worker) -> tuple[bool, bool]:
        return worker.is_unconfirmed, (worker.step_seconds or 0.0) > STRAGGLER_FACTOR * fastest

    return sorted(workers, key=order)[:most]


def _rank(worker: Worker, sharing: list[Worker]) -> int:
    return sum(other.id < worker.id for other in sharing)


def _steps_per_worker(run: TableRun) -> float:
    """Return the local steps that each worker takes in the present stage of training."""
    spec = run.spec
    epochs = len(spec.stage_epochs(run.statistics.epochs_done))
    return epochs * max(spec.examples / run.batch_size, 1)


def _max_steps(run: TableRun, worker: Worker) -> int:
    """Return the most local steps in a worker's cycle, beyond which it waits for the network."""
    spec = run.spec
    if not spec.auto_local_steps:
        return spec.local_steps
    steps = _steps_per_worker(run)
    if spec.early_stopping.max_seconds is not None and worker.step_seconds is not None:
        steps = min(steps, spec.early_stopping.max_seconds / worker.step_seconds)
    return most_steps(steps)


def record_report(run: TableRun, worker: Worker, report: Report, now: float) -> None:
    """Record the speed and the completed cycles in a report, before its examples are recorded."""
    if report.deltas is not None and report.deltas.step_seconds is not None:
        worker.step_seconds = max(report.deltas.step_seconds, MIN_STEP_SECONDS)
        worker.timed_at = now
        run.needs_scheduling |= bool(run.idle)  # a worker that was withheld may be the fastest now
    run.ranges.advance(worker, report.cycles)
    run.statistics.steps += report.cycles
    if report.cycle_steps:
        run.local_steps = report.cycle_steps
        _advise(run, worker, now)


def _advise_on_surplus(run: TableRun, now: float) -> None:
    """Tell the user, once, if the batch has too few examples for all workers."""
    workers = run.workers.enabled_count
    if workers > run.spec.most_shares(run.batch_size) and not run.has_named_surplus:
        run.has_named_surplus = True
        run.journal.record_hint(surplus_advice(run.spec, run.batch_size, workers), now)


def _advise(run: TableRun, worker: Worker, now: float) -> None:
    """Tell the user, once, if the workers mostly wait although their cycles are as long as allowed."""
    workers = len(_sharing(run))
    limit = _max_steps(run, worker)
    is_early = run.statistics.steps < CYCLES_BEFORE_HINT * workers
    if run.has_advised or workers < 2 or run.local_steps < limit or is_early:
        return
    seconds = run.statistics.time_usage.total
    total = seconds.compute + seconds.network + seconds.waiting
    if seconds.compute < MIN_COMPUTING_SHARE * total:
        run.has_advised = True
        hosts = len({one.host for one in run.workers.in_use})
        run.journal.record_hint(
            waiting_advice(run.spec, seconds.compute / total, limit, hosts), now
        )
