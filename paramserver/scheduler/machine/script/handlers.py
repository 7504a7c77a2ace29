"""Applies each event to a `ScriptRun`."""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.config import Phase
from paramserver.errors import Rejected
from paramserver.scheduler.machine.controls import disable_worker, enable_worker
from paramserver.scheduler.machine.events import Event, Query, Tick
from paramserver.scheduler.machine.handlers import (
    add_worker,
    dispatch_shared,
    evict_failed,
    fail_without_workers,
    require_started,
    wrong_kind,
)
from paramserver.scheduler.machine.instructions import Answer, QueryResult
from paramserver.scheduler.machine.script import membership
from paramserver.scheduler.machine.script.review import review_speed
from paramserver.scheduler.machine.script.run import ScriptRun
from paramserver.scheduler.machine.stragglers import record_stragglers
from paramserver.scheduler.messages import (
    AwaitPlan,
    MemberProgress,
    Report,
    ResumeRun,
    SetBatchSize,
    SetLearningRate,
    SetTurnedAway,
    SetWorkerEnabled,
    TakeSnapshot,
)
from paramserver.scheduler.state.workers import FatalError


def dispatch(run: ScriptRun, event: Event, now: float) -> Answer | None:
    """Call the handler of an event; return the reply, or None if there is no specific reply.

    Raises:
        ParamserverError: The event is rejected.
    """
    match event:
        case Report(member=MemberProgress() as progress):
            _report(run, event, progress, now)
        case Tick():
            _tick(run, event, now)
        case TakeSnapshot():
            require_started(run)
            return membership.snapshot(run, event.committed)
        case ResumeRun():
            if run.phase is Phase.INITIALIZE:
                run.restore(event.state, now)
        case SetTurnedAway():
            run.turned_away = event.workers
        case SetBatchSize():
            raise _set_by_script(run, "batch size")
        case SetLearningRate():
            raise _set_by_script(run, "learning rate")
        case SetWorkerEnabled(enabled=True):
            enable_worker(run, event.name, now)
        case SetWorkerEnabled():
            disable_worker(run, event.name, now)
        case _:
            return dispatch_shared(run, event, now)
    return None


def query(run: ScriptRun, request: Query) -> QueryResult:
    """Answer a request that only reads the run.

    Raises:
        Evicted: The worker that asks was evicted.
        Rejected: The request is for another kind of run.
    """
    if not isinstance(request, AwaitPlan):
        raise wrong_kind(run, request)
    state = membership.plan_state(run, PeerId(request.worker, request.incarnation))
    return QueryResult(state, is_ready=state.key != request.known)


def _report(run: ScriptRun, report: Report, progress: MemberProgress, now: float) -> None:
    """Record a worker's report, unless it is a duplicate. An unknown worker joins the run.

    Raises:
        Evicted: This incarnation was evicted.
    """
    peer = PeerId(report.worker, report.incarnation)
    worker = run.workers.active.get(peer) or add_worker(run, peer, report, now)
    worker.mark_alive(now)
    if report.number <= worker.last_report:
        return
    worker.last_report = report.number
    worker.transient_error = report.transient_error
    run.statistics.time_usage.add(peer.name, report.seconds, run.workers.by_name)
    membership.record(run, worker, progress, now)
    if report.fatal_error is not None:
        evict_failed(run, peer, FatalError(report.fatal_cause, report.fatal_error), now)


def _tick(run: ScriptRun, tick: Tick, now: float) -> None:
    """Check all timeouts: evict dead and hung workers, fail an empty run, and review the shares."""
    if run.finished:
        return
    membership.tick(run, now, shards_in_doubt=tick.shards_in_doubt)
    fail_without_workers(run, tick, now)
    record_stragglers(run, now)
    run.group.update_link(run.workers)
    review_speed(run, now)


def _set_by_script(run: ScriptRun, setting: str) -> Rejected:
    return Rejected(f"the {setting} of run {run.spec.name} cannot be changed: its script sets it")
