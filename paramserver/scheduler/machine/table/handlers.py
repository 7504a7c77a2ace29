"""Applies each event to a `TableRun`."""

from __future__ import annotations

from dataclasses import replace

from paramserver.base import PeerId
from paramserver.config import Phase
from paramserver.errors import ShardFull
from paramserver.scheduler.machine.events import (
    EvalStatsReceived,
    Event,
    EvictionConfirmed,
    Query,
    RequestExpired,
    Tick,
)
from paramserver.scheduler.machine.handlers import (
    add_worker,
    dispatch_shared,
    evict_failed,
    fail_without_workers,
    require_started,
    wrong_kind,
)
from paramserver.scheduler.machine.instructions import Answer, QueryResult, SnapshotDue
from paramserver.scheduler.machine.stragglers import record_stragglers
from paramserver.scheduler.machine.table import assignment, controls, deltas, devices
from paramserver.scheduler.machine.table.review import review_speed
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    Ack,
    AwaitSnapshot,
    AwaitStep,
    BestModelSaved,
    EvalStatsChunk,
    FetchEvalStats,
    Report,
    RequestPull,
    ResumeRun,
    SetBatchSize,
    SetLearningRate,
    SetWorkerEnabled,
    SnapshotAt,
    SolverStepDone,
    StepLoss,
    StepProgress,
    TakeSnapshot,
)
from paramserver.scheduler.state.records import MetricSums, Worker
from paramserver.scheduler.state.workers import FatalError

MAX_CHUNK_BYTES = 1 << 19
"""Maximum bytes of evaluation statistics in one reply."""


def dispatch(run: TableRun, event: Event, now: float) -> Answer | None:
    """Call the handler of an event; return the reply, or None if there is no specific reply.

    Raises:
        ParamserverError: The event is rejected.
    """
    match event:
        case Report():
            return _report(run, event, now)
        case RequestPull():
            _request_pull(run, PeerId(event.worker, event.incarnation), event.step, now)
        case Tick():
            _tick(run, event, now)
        case RequestExpired():
            peer = PeerId(event.worker, event.incarnation)
            if event.pulls:
                run.ranges.bound.waiting.pop(peer, None)
            else:
                run.idle.pop(peer, None)
        case EvictionConfirmed():
            run.confirm_eviction(PeerId(event.worker, event.incarnation), event.highest)
        case EvalStatsReceived():
            run.evaluations.incoming_stats = event.assignment, event.stats
        case BestModelSaved(in_progress=True):
            run.evaluations.pending_since = now
        case BestModelSaved():
            run.best_model_saved(event.pass_id, now)
        case SolverStepDone():
            run.solver_step_done(
                event.step, now, next_minibatch=event.next_minibatch, last=event.finished
            )
        case TakeSnapshot():
            return _take_snapshot(run, event, now)
        case ResumeRun():
            if run.phase is Phase.INITIALIZE:
                run.restore(event.state, event.updates, now)
        case SetBatchSize():
            controls.set_batch_size(run, event.batch_size, now)
        case SetLearningRate():
            controls.set_learning_rate(run, event.learning_rate, now)
        case SetWorkerEnabled():
            controls.set_worker_enabled(run, event, now)
        case _:
            return dispatch_shared(run, event, now)
    return None


def settle(run: TableRun, now: float) -> None:
    """Hand out the tasks and the permits to pull that an event has made available."""
    if run.needs_scheduling:
        run.needs_scheduling = False
        assignment.assign_tasks(run, tuple(run.idle), now)
        if run.snapshot_step is not None and run.halted:
            run.instructions.append(SnapshotDue())
    for peer, step in run.ranges.bound.release():
        assignment.permit_pull(run, peer, step, now)


def query(run: TableRun, request: Query) -> QueryResult:
    """Answer a request that only reads the run.

    Raises:
        Rejected: The request is for another kind of run.
    """
    match request:
        case AwaitSnapshot():
            snapshot = run.snapshot_at(request.step)
            if snapshot is None:
                return QueryResult(SnapshotAt(step=request.step, state=None), is_ready=False)
            return QueryResult(snapshot)
        case AwaitStep():
            examples, loss = run.step.loss_of(request.step) or (0 if run.finished else None, 0.0)
            stopping = run.finished or run.stopped_because is not None
            is_ready = run.finished or run.step.number > request.step
            return QueryResult(StepLoss(examples, loss, stopping), is_ready)
        case FetchEvalStats():
            current = run.evaluations.current
            stats = current.stats.get(request.start, b"") if current is not None else b""
            chunk = stats[max(request.offset, 0) :][:MAX_CHUNK_BYTES]
            return QueryResult(EvalStatsChunk(size=len(stats), chunk=chunk))
        case _:
            raise wrong_kind(run, request)


def _tick(run: TableRun, tick: Tick, now: float) -> None:
    """Check all timeouts: evict dead workers, reassign stragglers' tasks, fail an empty run."""
    if run.finished:
        return
    evaluations = run.evaluations
    if evaluations.pending_best is not None and now - evaluations.pending_since > run.spec.timeout:
        run.end_validation(now)  # the driver is unresponsive: skip the best model rather than hang
    for peer, reason in run.workers.timed_out(now):
        run.evict(peer, reason, now)
    devices.compare_answers(run, now)
    fail_without_workers(run, tick, now)
    assignment.reassign(run, now, shards_in_doubt=tick.shards_in_doubt)
    record_stragglers(run, now)
    review_speed(run, now)


# Workers


def _report(run: TableRun, report: Report, now: float) -> Answer | None:
    """Record a worker's report and queue its request for work. An unknown worker joins the run.

    Raises:
        Evicted: This incarnation was evicted, or its dataset differs from the run's.
    """
    peer = PeerId(report.worker, report.incarnation)
    workers = run.workers
    if report.member is not None:
        raise wrong_kind(run, report)
    worker = workers.active.get(peer)
    if worker is None:
        worker = _join(run, peer, report, now)
    worker.mark_alive(now)
    if report.number > worker.last_report:
        worker.last_report = report.number
        _record(run, worker, report, now)
    if report.deltas is not None and run.spec.has_async_deltas:
        workers.raise_if_evicted(peer)
        return deltas.next_plan(run, worker, report.deltas, now)
    if report.reserve and run.stopped_because is None and not workers.is_disabled(worker):
        reserved = run.ranges.reserve(worker, run.stride, workers.enabled_count, run.statistics)
        if reserved is not None:
            return reserved
    if not report.wants_work:
        # An empty plan frees a worker whose push still waits for a banned worker's microbatches.
        if report.progress is not None and run.finished:
            return replace(run.step.plan_for(worker, workers), windows=[])
        if report.progress is not None and report.progress.plan != worker.plan:
            return run.step.plan_for(worker, workers)
        return Ack(revoked=bool(report.ranges) and worker.assignment is None)
    workers.raise_if_evicted(peer)
    run.idle[peer] = None
    if run.phase is Phase.TRAIN and not all(item.ranges for item in run.step.assignments):
        run.step.cover(workers)  # the open steps had no worker left
        run.needs_scheduling = True
    if not run.needs_scheduling:  # otherwise `handle` schedules all idle workers
        assignment.assign_tasks(run, (peer,), now)
    return None


def _join(run: TableRun, peer: PeerId, report: Report, now: float) -> Worker:
    """Add a worker to the run, at the run's current step.

    Raises:
        Evicted: This incarnation was evicted, or its dataset or its known answer is wrong.
    """
    worker = add_worker(run, peer, report, now)
    worker.step = run.step.number if run.in_bsp else run.ranges.bound.floor
    if run.spec.data_fingerprint not in ("", report.data) and report.fatal_error is None:
        reason = (
            f"its data differs from the run's (fingerprint {report.data}, expected "
            f"{run.spec.data_fingerprint}): give every worker the same data"
        )
        evict_failed(run, peer, FatalError(None, reason), now)
    elif report.known_answer is not None:
        devices.record_answer(run, worker, report.known_answer, now)
    run.workers.raise_if_evicted(peer)
    return worker


def _record(run: TableRun, worker: Worker, report: Report, now: float) -> None:
    """Apply the results and errors in a report that is not a duplicate."""
    calibrated = report.speed is not None and report.progress is None
    has_trained = report.deltas is not None and report.deltas.step_seconds is not None
    has_results = report.ranges or report.evaluated
    run.drift = report.drift or run.drift
    if run.spec.has_async_deltas:
        deltas.record_report(run, worker, report, now)
    if report.initialized or calibrated or has_trained or has_results:
        range_pushes = sum(-(-examples // run.stride) for _, _, examples, _ in report.ranges)
        assignment.record_completion(run, worker, range_pushes, now)
    if calibrated:
        assignment.postpone_calibration(worker, now)
    worker.transient_error = report.transient_error
    run.statistics.count_report(report.pushes, report.versions, report.repeated)
    run.statistics.time_usage.add(worker.id.name, report.seconds, run.workers.by_name)
    if report.repeated > 0:  # an abandoned push also used a sequence number
        worker.pushes += 1
    if report.initialized:
        run.start_training(now)
    # A worker that lost its microbatches still reports a median from before it slowed down.
    if calibrated or worker.speed is not None or run.step.has_work(worker.id):
        worker.speed = report.speed or worker.speed
    if calibrated:
        run.step.admit(worker, run.stride, run.workers)
        run.needs_scheduling = True
    if report.progress is not None and run.in_bsp:
        _record_steps(run, worker, report, report.progress, now)
    if report.ranges:
        run.ranges.bound.chain_version = max(run.ranges.bound.chain_version, report.chain_version)
    for number, position, examples, sums in report.ranges:
        run.range_done(worker, number, position, MetricSums(examples, sums), now)
    for number, examples, sums, weight in report.evaluated:
        run.range_evaluated(worker, number, MetricSums(examples, sums, weight), now)
    if report.warning is not None:
        run.journal.record_hint(f"warning: {report.warning}", now)
    if report.device_fault is not None:
        devices.quarantine(run, worker, report.device_fault, now)
    elif report.non_finite_error is not None:
        _record_non_finite(run, worker, report.non_finite_error, now)
    if report.full_shard is not None:
        run.fail(ShardFull(report.full_shard), now)
    if report.fatal_error is not None:
        evict_failed(run, worker.id, FatalError(report.fatal_cause, report.fatal_error), now)


def _record_non_finite(run: TableRun, worker: Worker, reason: str, now: float) -> None:
    """Fail the run if it has diverged, and evict the worker unless a test has cleared its device."""
    error = run.workers.record_non_finite(worker, reason, run.statistics, now)
    if worker.id.name not in run.workers.answers:
        run.evict(worker.id, f"quarantined: {reason}", now, ban=True)
    if error is not None:
        run.fail_diverged(error, now)


def _record_steps(
    run: TableRun, worker: Worker, report: Report, progress: StepProgress, now: float
) -> None:
    """Record the microbatch results and the progress in a BSP worker's report, and advance the run."""
    run.step.record(worker, report.microbatches)
    run.step.record_committed(progress.committed)
    assignment.record_progress(run, worker, progress, now, computed=bool(report.microbatches))
    run.advance_steps(now, worker)


def _request_pull(run: TableRun, peer: PeerId, step: int, now: float) -> None:
    """Permit an SSP pull for `step`, or block it until it is within the staleness bound.

    Raises:
        Evicted: This incarnation was evicted.
    """
    run.workers.record_heartbeat(peer, now)
    if run.ranges.bound.admits(step):
        assignment.permit_pull(run, peer, step, now)
        return
    run.ranges.bound.waiting[peer] = step
    worker = run.workers.active.get(peer)
    if worker is not None and step <= worker.step:  # otherwise it is a prefetch, not a wait
        worker.assigned_at = None


# The driver and operators


def _take_snapshot(run: TableRun, request: TakeSnapshot, now: float) -> SnapshotAt:
    """Return the state for a checkpoint, or the step at which that state will be saved.

    While BSP workers are training, the shards may be ahead of the scheduler, so the reply names a
    future step. Otherwise it has the current state.

    Raises:
        NotReady: Training has not started.
        BadMessage: A step that is said to be committed was never assigned.
    """
    require_started(run)
    if run.in_bsp and not run.halted:
        return SnapshotAt(step=run.request_snapshot(request.ahead), state=None)
    run.step.record_committed(request.committed or 0)
    while run.step.number < (request.committed or 0):
        run.close_steps(now)
    state = run.progress(now)
    return SnapshotAt(
        step=run.final_step, state=state, chain_version=run.ranges.bound.chain_version
    )
