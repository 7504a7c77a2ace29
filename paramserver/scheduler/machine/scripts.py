"""The events of a run whose workers execute a script: reports, evictions and the end of the attempt.

A script may hold the GIL, sleep, or compile for minutes, and evicting its worker restarts it from the
top. So a worker is evicted only if its process has gone, or if it keeps another worker waiting.
"""

from __future__ import annotations

from collections.abc import Iterator

from paramserver.base import STRAGGLER_FACTOR, PeerId
from paramserver.config import Phase
from paramserver.errors import TryAgain, UserError
from paramserver.scheduler.machine.run import Run
from paramserver.scheduler.messages import PlanState, ReplicaProgress, ScriptRecord, SnapshotAt
from paramserver.scheduler.state.early_stopping import ValidationHistory
from paramserver.scheduler.state.records import MetricSums, Worker
from paramserver.scheduler.state.workers import GRACEFUL_EXIT

PATIENCE = 10
"""The multiple of ``recovery_timeout`` that a script may take for work of unknown duration."""


def plan_state(run: Run, peer: PeerId) -> PlanState:
    """Return what a worker must know now.

    Raises:
        Evicted: This incarnation was evicted from a run that continues.
    """
    group, checkpoints = run.replicas, run.checkpoints
    if not run.finished:
        run.workers.raise_if_evicted(peer)
    return PlanState(
        plan=group.plan,
        start=group.starts.get(peer),
        checkpoint=checkpoints.requested if checkpoints.requested > checkpoints.number else 0,
        stop=run.stop_reason is not None,
        status="lost" if group.lost else run.status,
        error=run.error,
        steps=run.statistics.steps,
    )


def record(run: Run, worker: Worker, progress: ReplicaProgress, now: float) -> None:
    """Apply a worker's report."""
    group, statistics = run.replicas, run.statistics
    group.progress[worker.id] = progress._replace(records=[], published=None)
    worker.speed, worker.step = progress.speed or worker.speed, progress.step
    worker.examples = progress.examples
    if run.finished or worker.id not in group.starts:
        return
    if progress.length is not None:
        statistics.planned_steps, statistics.planned_epochs = progress.length
    for one in progress.records:
        _apply(run, one, now)
    group.published = progress.published or group.published
    if progress.unpublished:
        _evict_joiners(run, "the state for it could not be uploaded", now)
    if progress.outcome == "left":
        run.evict(worker.id, GRACEFUL_EXIT, now)
    elif progress.outcome == "lost":
        _lose(run, "the main worker was lost before it had run the end of the script", now)
    elif progress.outcome is not None:
        run.finish(progress.outcome, now)


def _apply(run: Run, one: ScriptRecord, now: float) -> None:
    """Count a record, unless the previous main worker has already reported it."""
    statistics, group = run.statistics, run.replicas
    run.revision += 1
    if one.kind == "epoch":
        if one.epoch > statistics.epochs_done:
            statistics.epochs_done, statistics.epoch_examples = one.epoch, statistics.examples
            statistics.report_epoch(one.epoch, MetricSums(1, one.metrics), run.journal, now)
    elif one.step < statistics.steps:
        return
    elif one.kind == "step":
        sums = {name: mean * one.examples for name, mean in one.metrics.items()}
        result = MetricSums(one.examples, sums) if "loss" in sums else MetricSums()
        statistics.steps, statistics.reported_rate = one.step, one.learning_rate
        statistics.count_step(result, one.examples, now)
        run.step.number = run.step.committed = statistics.steps
        group.examples = max(group.examples, one.examples)
        run.batch_size = group.examples or run.batch_size
    elif one.kind == "saved":
        run.step.number = run.step.committed = statistics.steps = one.step
        run.snapshot = run.progress(now)
    else:
        last = run.early_stopping.history.last
        if last is None or (last["steps"], last["metrics"]) != (one.step, one.metrics):
            epoch, metrics = statistics.epochs_done, dict(one.metrics)
            last = {"epoch": epoch, "steps": one.step, "metrics": metrics}
            run.early_stopping.history = ValidationHistory(last=last)
            statistics.count_validation(MetricSums(1, metrics))
            run.journal.record_validation(epoch, one.step, metrics, now, best=False)


def snapshot(run: Run, step: int | None) -> SnapshotAt:
    """Return the scheduler's part of the checkpoint that the main worker has saved at ``step``."""
    if run.snapshot is not None and run.snapshot["step"] == step:
        return SnapshotAt(step, run.snapshot)
    return SnapshotAt(step, None, unavailable=True)


def follow_workers(run: Run, now: float) -> None:
    """Bring the plan up to date with the active workers. This runs after every event."""
    group, workers = run.replicas, run.workers
    if run.finished or (group.plan is None and not _found(run, now)):
        return
    assert group.plan is not None
    if (main := group.plan.members[0]) not in workers.active:
        _evict_joiners(run, f"{main.name} is gone, from which it was to get its state", now)
    gone = [peer for peer in group.starts if peer not in workers.active]
    for peer in gone:
        del group.starts[peer]
    group.progress = {peer: one for peer, one in group.progress.items() if peer in workers.active}
    if group.starts:
        run.revision += group.follow_members(workers, now) + group.admit()
        run.step.microbatches = group.plan.microbatches
    elif run.stop_reason is not None:
        run.finish("stopped", now)
    elif (error := workers.fatal_errors.get(gone[0])) is not None:
        run.fail(f"{gone[0].name}: {error}", UserError.exit_code, now)
    else:
        reason = workers.evicted.get(gone[0], "evicted")
        _lose(run, f"no worker with the script's state is left ({gone[0].name}: {reason})", now)


def _found(run: Run, now: float) -> bool:
    """Start the attempt with one worker once enough have arrived; return True if it has started."""
    group, workers, spec = run.replicas, run.workers, run.spec
    arrived = [worker for peer, worker in workers.active.items() if peer in group.progress]
    if not arrived or (spec.resumed and run.phase is Phase.INITIALIZE):
        return False
    more_are_starting = now - workers.last_preparing <= workers.heartbeat_timeout
    patience = spec.recovery_timeout if more_are_starting else spec.timeout
    if len(arrived) < spec.min_workers and now - arrived[0].joined_at < patience:
        return False
    founder = min(arrived, key=lambda w: (w.is_doubtful, not group.progress[w.id].near_driver))
    group.found(founder.id, max(run.step.microbatches, spec.table.microbatches))
    run.start_training(now)
    run.revision += 1
    return True


def _evict_joiners(run: Run, reason: str, now: float) -> None:
    for peer in run.replicas.joiners:
        run.evict(peer, reason, now)


def _lose(run: Run, error: str, now: float) -> None:
    run.replicas.lost = True
    run.fail(error, TryAgain.exit_code, now)


def tick(run: Run, now: float) -> None:
    """Evict the workers that are dead or hung."""
    evictions = dict(_dead(run, now)) or dict(_hung(run, now))
    for peer, reason in evictions.items():
        run.evict(peer, reason, now)


def _waiting(run: Run, now: float) -> list[ReplicaProgress]:
    """Return the reports of the responsive replicas that have waited in a collective for a while."""
    group, workers = run.replicas, run.workers
    return [
        progress
        for peer, progress in group.progress.items()
        if progress.activity in ("waiting", "ending")
        and progress.seconds >= run.spec.heartbeat_interval
        and now - workers.active[peer].last_seen <= workers.heartbeat_timeout / 2
    ]


def _dead(run: Run, now: float) -> Iterator[tuple[PeerId, str]]:
    """Yield the workers that have exited, or whose silence delays others, each with the reason."""
    group, spec = run.replicas, run.spec
    for peer, reason in run.workers.timed_out(now):
        worker = run.workers.active[peer]
        # This peer closes a connection that has been silent for longer, as when a script has the GIL.
        closed = worker.disconnected_at
        has_exited = closed is not None and (
            worker.suspected or closed - worker.last_seen <= 2 * spec.heartbeat_interval
        )
        limit = spec.recovery_timeout * (1 if group.joiners else PATIENCE)
        is_awaited = peer not in group.starts or _waiting(run, now)
        if has_exited or is_awaited or now - worker.last_seen > limit:
            yield peer, reason


def _hung(run: Run, now: float) -> Iterator[tuple[PeerId, str]]:
    """Mark the replicas for which others wait, and yield those that have taken too long."""
    group, spec, waiting = run.replicas, run.spec, _waiting(run, now)
    longest = max((progress.longest for progress in group.progress.values()), default=0.0)
    for peer in group.starts:
        own, worker = group.progress[peer], run.workers.active[peer]
        if own.failing > spec.timeout and any(not other.failing for other in waiting):
            yield peer, f"it cannot reach a shard: {worker.transient_error}"
        is_waiting = own.activity in ("waiting", "ending")
        ahead = [
            other
            for other in waiting
            if other.activity == "waiting" and (other.collective > own.collective or not is_waiting)
        ]
        waited = min(max((other.seconds for other in ahead), default=0.0), own.seconds)
        limit = PATIENCE * spec.recovery_timeout
        if own.activity == "computing" and own.longest:  # the first microbatch may be compiling
            limit = max(spec.recovery_timeout, STRAGGLER_FACTOR * longest)
        where = "a microbatch" if own.activity == "computing" else "its script"
        reason = f"the other workers have waited {waited:.0f} s for {where}"
        worker.straggling = reason if waited > spec.timeout else None
        if waited > limit:
            yield peer, reason
