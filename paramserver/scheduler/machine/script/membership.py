"""The events of a run whose workers execute a script: reports, evictions and the end of the attempt.

A script may hold the GIL, sleep, or compile for minutes, and evicting its worker restarts it from the
top. So a worker is evicted only if its process has gone, or if it keeps another worker waiting.
The driver restarts a worker that hangs where none of these limits applies.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

from paramserver.base import PATIENCE, STRAGGLER_FACTOR, PeerId
from paramserver.config import Phase
from paramserver.errors import SlicesLost, UserError, WorkersOutOfMemory
from paramserver.scheduler.machine.script import succession, switching
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.script.succession import RESTARTING
from paramserver.scheduler.messages import (
    MAX_REASONS,
    LocalStepsReport,
    MemberPlan,
    MemberProgress,
    PlanState,
    Preview,
    ScriptRecord,
    SnapshotAt,
    merge_warnings,
)
from paramserver.scheduler.state.records import MetricSums, Worker

MAX_METRIC = 1e200
"""A metric of a larger magnitude counts as infinite, so that the scheduler's sums stay finite."""
_WITHDRAWALS = ("left", "behind", "out_of_memory", "deferred", "turned_away")
"""The outcomes of a worker that has only a preview. None of them ends the attempt."""


def plan_state(run: ScriptRun, peer: PeerId) -> PlanState:
    """Return the reply to a script worker's `AwaitPlan`: the plan, and any request to save or stop.

    Raises:
        Evicted: This incarnation was evicted from a run that continues.
    """
    group = run.group
    checkpoints = run.checkpoints
    if not run.finished:
        run.workers.raise_if_evicted(peer)
    previews = group.previews
    requested = previews.requested
    return PlanState(
        plan=group.plan,
        start=group.starts.get(peer),
        checkpoint=checkpoints.requested if checkpoints.requested > checkpoints.number else 0,
        stop=run.stop_reason is not None,
        status="lost" if group.lost else run.status,
        error=run.error,
        steps=run.statistics.steps,
        place=group.newcomers.get(peer),
        can_resume=not group.has_rejected,
        preview=previews.assigned.get(peer),
        cursor=previews.cursor if peer in previews.assigned else None,
        fell_behind=peer.name in group.behind,
        preview_request=requested.number if requested and requested.source == peer else 0,
        previews_in_use=previews.in_use,
        link=group.link,
    )


def record(run: ScriptRun, worker: Worker, progress: MemberProgress, now: float) -> None:
    """Update a script's run with the progress, metrics and outcome that a worker has reported."""
    group = run.group
    statistics = run.statistics
    group.progress[worker.id] = progress._replace(records=[], published=None)
    worker.speed = progress.speed or worker.speed
    worker.step = progress.step
    worker.examples = progress.examples
    if run.finished:
        return
    if progress.lag is not None:
        run.journal.record_hint(f"{worker.id.name} {progress.lag}", now)
        run.revision += 1
    if worker.id not in group.starts:
        if worker.id in group.previews.assigned and progress.outcome in _WITHDRAWALS:
            _record_outcome(run, worker.id, progress, now)
        return
    _record_position(run, worker.id, progress)
    if progress.length is not None:
        statistics.planned_steps, statistics.planned_epochs = progress.length
    if progress.local_steps and group.plan is not None and worker.id == group.plan.source:
        _record_local_steps(run, progress.local_steps, now)
    succession.record_gaps(run, progress.main_gaps)  # before a record can take a snapshot
    reasons = dict.fromkeys(run.not_bit_identical + progress.not_bit_identical)
    run.not_bit_identical = list(reasons)[:MAX_REASONS]
    run.warnings = merge_warnings(run.warnings, progress.warnings)
    for one in progress.records:
        _apply(run, _check_metrics(run, one, now), now)
    if progress.confirmed and worker.id in group.newcomers:
        del group.newcomers[worker.id]
        group.has_rejected = False
    if progress.published is not None:
        group.published = progress.published
        group.published_at = progress.published_at
    if progress.unpublished:
        _evict_awaiting_state(run, "the state for it could not be uploaded", now)
    if progress.restart_obstacle is not None and group.lacks_main:
        reason = f"{worker.id.name} cannot restart ({progress.restart_obstacle})"
        succession.give_up(run, reason, now)
    _record_outcome(run, worker.id, progress, now)


def _record_local_steps(run: ScriptRun, report: LocalStepsReport, now: float) -> None:
    """Record the number of local steps, and tell the user once it has settled.

    The number may change again later. The status then shows it, but the user is not told twice.
    """
    run.local_steps = report.local_steps
    run.drift = report.drift or run.drift
    if report.computing is not None and not run.has_announced_local_steps:
        run.has_announced_local_steps = True
        run.journal.record_local_steps(run.local_steps, report.computing, now)
        run.revision += 1


def _record_position(run: ScriptRun, peer: PeerId, progress: MemberProgress) -> None:
    """Record a member's latest preview and position, which newcomers need to catch up."""
    previews = run.group.previews
    if progress.saved_preview:
        previews.record_saved(Preview(progress.saved_preview, peer))
    if progress.cursor is None or peer in run.group.newcomers:
        return
    if previews.cursor is None or previews.cursor.position < progress.cursor.position:
        previews.cursor = progress.cursor
        if previews.assigned:
            run.revision += 1


def _record_outcome(run: ScriptRun, peer: PeerId, progress: MemberProgress, now: float) -> None:
    """Evict a worker, or end the attempt, if the worker has reported that it exits."""
    group = run.group
    assert group.plan is not None
    if progress.outcome == "left":
        if peer == group.plan.main == group.plan.source:  # its files precede its checkpoint
            group.main_left_at = progress.step
        run.evict(peer, "graceful shutdown", now, cause="left")
    elif progress.outcome == "restarting":
        run.evict(peer, RESTARTING, now, cause="restarting")
        if group.vacancy is not None:
            group.vacancy.since = now
    elif progress.outcome == "behind":
        group.behind.append(peer.name)
        run.evict(peer, "it starts its script again for the next epoch", now, cause="restarting")
    elif progress.outcome == "out_of_memory":
        # If the worker has computed nothing yet, its device is the likely cause, and not the batch.
        if progress.examples:
            group.out_of_memory_at = progress.step
        run.evict(peer, progress.reason, now, cause="out_of_memory")
    elif progress.outcome in ("deferred", "turned_away"):
        group.has_rejected = True
        run.evict(peer, progress.reason, now, cause="not_admitted")
        if progress.outcome == "turned_away" and peer == group.plan.main:
            succession.give_up(run, f"{peer.name} was not admitted", now)
    elif progress.outcome == "lost":
        _lose(run, progress.reason, now)
    elif progress.outcome is not None:
        run.finish(progress.outcome, now)


def _check_metrics(run: ScriptRun, one: ScriptRecord, now: float) -> ScriptRecord:
    """Remove a record's non-finite metrics, and warn about each metric that was left out."""
    if one.omitted:
        run.journal.warn_of_excess(one.omitted, now)
    finite = {name: value for name, value in one.metrics.items() if abs(value) <= MAX_METRIC}
    run.journal.warn_of_non_finite((name for name in one.metrics if name not in finite), now)
    return one._replace(metrics=finite)


def _apply(run: ScriptRun, one: ScriptRecord, now: float) -> None:
    """Add a record to the run's statistics, unless another member has already reported it."""
    statistics = run.statistics
    group = run.group
    run.revision += 1
    if one.kind == "epoch":
        if one.epoch > statistics.epochs_done:
            statistics.epochs_done = one.epoch
            statistics.epoch_examples = statistics.examples
            statistics.report_epoch(MetricSums(1, one.metrics), run.journal, now)
    elif one.step < statistics.steps:
        return
    elif one.kind == "step":
        result = MetricSums.of_means(one.metrics, one.examples)
        statistics.steps = one.step
        statistics.reported_rate = one.learning_rate
        statistics.count_steps(result, one.examples, now)
        group.record_step(one.examples, one.max_microbatches)
        run.batch_size = group.examples or run.batch_size
    elif one.kind == "saved":
        statistics.steps = one.step
        run.snapshot = run.progress(now)
    else:
        last = statistics.last_validation
        if last is None or (last["steps"], last["metrics"]) != (one.step, one.metrics):
            epoch = statistics.epochs_done
            metrics = dict(one.metrics)
            last = {"epoch": epoch, "steps": one.step, "metrics": metrics}
            statistics.last_validation = last
            statistics.count_validation(MetricSums.of_means(metrics, 1))
            run.journal.record_validation(epoch, one.step, metrics, now, best=False)


def snapshot(run: ScriptRun, step: int | None) -> SnapshotAt:
    """Return the scheduler's state for the checkpoint that a script's worker has saved at ``step``.

    The reply is marked ``unavailable`` if the scheduler has kept no state for that step.
    """
    if run.snapshot is not None and run.snapshot["steps"] == step:
        # These do not come from the source, so they may have arrived after it has saved the state.
        late = {key: getattr(run, key) for key in ("not_bit_identical", "warnings", "turned_away")}
        return SnapshotAt(step, run.snapshot | late)
    return SnapshotAt(step, None, unavailable=True)


def follow_workers(run: ScriptRun, now: float) -> None:
    """Update a script's plan after workers have joined or left.

    Call this after every event. If no worker with the script's state is left, the attempt ends.
    """
    group = run.group
    workers = run.workers
    is_starting = group.plan is None or not (run.spec.resumed or run.statistics.steps)
    if run.finished:
        return
    if group.plan is None and not _start_attempt(run, now):
        return
    assert group.plan is not None
    oldest = group.plan.members[0]
    _evict_dependents(run, group.plan, now)
    switching.follow_spares(run, now)
    for peer in [peer for peer in group.progress if peer not in workers.active]:
        group.forget(peer)
    if group.starts:
        members = group.choose_members(workers, now, is_starting=is_starting)
        main = succession.choose_main(run, members, now)
        if group.revise(members, main, workers, now, waits_for_main=run.spec.waits_for_main):
            run.revision += 1
        if group.admit():
            run.revision += 1
        if group.update_previews(workers, resumed=run.spec.resumed):
            run.revision += 1
    else:
        _end_without_members(run, oldest, now)


def _end_without_members(run: ScriptRun, oldest: PeerId, now: float) -> None:
    """End an attempt in which no worker has the state, with the reason why ``oldest`` has left."""
    workers = run.workers
    error = workers.fatal_errors.get(oldest)
    if run.stop_reason is not None:
        run.finish("stopped", now)
    elif error is not None:
        run.fail(UserError(f"{oldest.name}: {error.reason}"), now)
    elif workers.has_left_for(oldest, "out_of_memory"):
        run.group.lost = True
        run.fail(WorkersOutOfMemory("the last worker with the script's state lacked memory"), now)
    elif workers.has_left_for(oldest, "restarting"):
        _lose(run, f"{oldest.name} has saved the state, and {RESTARTING}", now)
    else:
        reason = workers.evicted.get(oldest, "evicted")
        _lose(run, f"no worker with the script's state is left ({oldest.name}: {reason})", now)


def _evict_dependents(run: ScriptRun, plan: MemberPlan, now: float) -> None:
    """Evict the newcomers that needed a lost member, either for its state or to check them."""
    active = run.workers.active
    # The members may still follow an earlier plan, whose source was the oldest member.
    for source in (plan.source, plan.members[0]):
        if source is not None and source not in active:
            _evict_awaiting_state(
                run, f"{source.name} is gone, from which it was to get its state", now
            )
    # The others are compared with the oldest member, so a newcomer must never become that.
    for peer in plan.members:
        if peer in run.group.newcomers:
            run.evict(peer, "no older worker is left to confirm it", now)
        elif peer in active:
            break


def _start_attempt(run: ScriptRun, now: float) -> bool:
    """Start the attempt with one worker once enough have arrived; return True if it has started."""
    group = run.group
    workers = run.workers
    spec = run.spec
    arrived = [worker for peer, worker in workers.active.items() if peer in group.progress]
    if not arrived or (spec.resumed and run.phase is Phase.INITIALIZE):
        return False
    more_are_starting = now - workers.last_preparing <= workers.heartbeat_timeout
    patience = spec.recovery_timeout if more_are_starting else spec.timeout
    if len(arrived) < spec.min_workers and now - arrived[0].joined_at < patience:
        return False
    first = _choose_first_worker(run, arrived, now)
    if first is None:
        return False
    group.start(first.id, run.first_microbatches)
    run.start_training(now)
    run.revision += 1
    return True


def _choose_first_worker(run: ScriptRun, arrived: list[Worker], now: float) -> Worker | None:
    """Return the attempt's first worker, or None to wait for one that is fit to be the main worker."""
    progress = run.group.progress
    spec = run.spec
    able = [worker for worker in arrived if not progress[worker.id].skipped_setup]
    # Nothing checks the first worker, so one that has failed to be admitted is the last resort.
    preferred = [worker for worker in able if not progress[worker.id].is_deferred]
    if not preferred:
        since = arrived[0].joined_at
        # A worker that has only skipped the set-up loses nothing if it starts again.
        patience = spec.recovery_timeout if able else min(spec.timeout, spec.recovery_timeout)
        may_come = now - max(since, run.workers.last_preparing) < patience
        if may_come and now - since < PATIENCE * spec.recovery_timeout:
            return None
    if not able:
        for worker in arrived:
            run.evict(worker.id, RESTARTING, now, cause="restarting")
        return None
    first = min(
        preferred or able,
        key=lambda w: (w.is_doubtful, not progress[w.id].near_driver, w.is_tunneled),
    )
    is_early = now - arrived[0].joined_at < spec.timeout
    if first.is_tunneled and is_early and run.workers.live_preparations(now):
        return None
    return first


def _evict_awaiting_state(run: ScriptRun, reason: str, now: float) -> None:
    for peer in run.group.awaiting_state:
        run.evict(peer, reason, now)


def _lose(run: ScriptRun, error: str, now: float) -> None:
    """Fail this attempt, so that the driver starts another one from the last checkpoint."""
    run.group.lost = True
    run.fail(SlicesLost(error), now)


def tick(run: ScriptRun, now: float, *, shards_in_doubt: bool) -> None:
    """Check the timeouts of a script's run.

    Call this periodically. It evicts dead or hung workers, and ends an overlong wait for a new main
    worker.
    """
    succession.review_vacancy(run, now)
    run.has_stalled_worker = False
    evictions = dict(_dead(run, now))
    if not evictions:
        hung = dict(_hung(run, now))
        # A worker that seems hung may be waiting for a dead reducer, or for the rows of a dead shard.
        if shards_in_doubt:
            run.has_stalled_worker = bool(hung)
        else:
            evictions = hung
    for peer, reason in evictions.items():
        run.evict(peer, reason, now)


def _waiting(run: ScriptRun, peers: Iterable[PeerId], now: float) -> list[MemberProgress]:
    """Return the reports of those members that are responsive, and have waited for a while."""
    workers = run.workers
    reports = {peer: run.group.progress[peer] for peer in peers}
    return [
        progress
        for peer, progress in reports.items()
        if progress.activity in ("waiting", "ending")
        and progress.seconds >= run.spec.heartbeat_interval
        and now - workers.active[peer].last_seen <= workers.heartbeat_timeout / 2
    ]


def _dead(run: ScriptRun, now: float) -> Iterator[tuple[PeerId, str]]:
    """Yield the workers that have exited, or whose silence delays others, each with the reason."""
    group = run.group
    spec = run.spec
    for peer, reason in run.workers.timed_out(now):
        worker = run.workers.active[peer]
        # This peer closes a connection that has been silent for longer, as when a script has the GIL.
        closed = worker.disconnected_at
        has_exited = closed is not None and (
            worker.suspected or closed - worker.last_seen <= 2 * spec.heartbeat_interval
        )
        has_replacement = group.outside or group.awaiting_state or group.newcomers
        limit = spec.recovery_timeout * (1 if has_replacement or run.stop_reason else PATIENCE)
        if peer in group.previews.assigned and peer not in group.awaiting_state:  # it delays nobody
            is_awaited = False
            limit = spec.recovery_timeout * PATIENCE
        else:
            is_awaited = peer not in group.starts or bool(_waiting(run, group.confirmed, now))
        if has_exited or is_awaited or now - worker.last_seen > limit:
            yield peer, reason


def _hung(run: ScriptRun, now: float) -> Iterator[tuple[PeerId, str]]:
    """Yield the members that have kept the others waiting for too long, each with the reason.

    A member that delays the others, but is still within its time limit, is marked as a straggler.
    """
    group = run.group
    spec = run.spec
    waiting = _waiting(run, group.starts, now)
    confirmed = group.confirmed
    for peer in group.starts:
        own = group.progress[peer]
        worker = run.workers.active[peer]
        # Evicting the last confirmed member would not help the newcomers that wait for it.
        is_needed = confirmed == [peer]
        if own.failing > spec.timeout and not is_needed and any(not one.failing for one in waiting):
            yield peer, f"it cannot reach a shard: {worker.transient_error}"
        is_waiting = own.activity in ("waiting", "ending")
        ahead = [
            other
            for other in waiting
            if other.activity == "waiting" and (other.collective > own.collective or not is_waiting)
        ]
        waited = min(max((other.seconds for other in ahead), default=0.0), own.seconds)
        where = {"computing": "a microbatch", "seeking": "a batch"}.get(own.activity, "its script")
        reason = f"the other workers have waited {waited:.0f} s for {where}"
        worker.straggling = reason if waited > spec.timeout and not own.holding else None
        if waited and not is_needed and waited > _time_limit(run, peer):
            yield peer, reason


def _time_limit(run: ScriptRun, peer: PeerId) -> float:
    """Return the seconds for which a member's current activity may keep the others waiting."""
    group = run.group
    timeout = run.spec.recovery_timeout
    assert group.plan is not None
    own = group.progress[peer]
    reports = group.progress.values()
    # Nobody would repeat what only the main worker does, such as a validation.
    # The driver limits that code to `progress_timeout`, and holds have a bound of their own.
    if own.holding or (own.activity == "script" and peer == group.plan.main):
        return math.inf
    if own.activity == "computing" and own.examples:  # its first microbatches may be compiling
        return max(timeout, STRAGGLER_FACTOR * max(one.longest for one in reports))
    # A newcomer repeats code that may have been slow in the others too, such as an epoch's opening.
    longest = max(max(one.longest, one.longest_in_script) for one in reports)
    return max(PATIENCE * timeout, STRAGGLER_FACTOR * longest)
