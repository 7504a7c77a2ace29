"""The handling of events that every kind of run shares."""

from __future__ import annotations

from paramserver.base import PeerId
from paramserver.config import Phase
from paramserver.errors import NotReady, Rejected
from paramserver.scheduler.machine.events import (
    CutOff,
    Disconnected,
    Event,
    PlacementChanged,
    Query,
    Stalled,
    Suspected,
    Tick,
)
from paramserver.scheduler.machine.instructions import Answer
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.machine.safeguard import record_safeguard
from paramserver.scheduler.machine.stragglers import record_stall
from paramserver.scheduler.messages import (
    CheckpointDone,
    CheckpointRequested,
    Heartbeat,
    Leave,
    Report,
    ReportLink,
    RequestCheckpoint,
    SetSafeguard,
    StopRun,
)
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.workers import FatalError


def dispatch_shared(run: BaseRun, event: Event, now: float) -> Answer | None:
    """Handle an event for which the run's own kind has no handler; return the reply, if it has one.

    Raises:
        Evicted: The event is a heartbeat of an evicted worker.
        Rejected: The event is for another kind of run.
    """
    match event:
        case Heartbeat(preparing=str(activity)):
            run.workers.record_preparing(PeerId(event.worker, event.incarnation), activity, now)
        case Heartbeat():
            peer = PeerId(event.worker, event.incarnation)
            run.workers.record_heartbeat(peer, now)
            if event.transferring and peer in run.workers.active:
                run.workers.active[peer].transferred_at = now
            record_stall(run, peer, event.stall, now)
        case ReportLink():
            if event.link is not None:
                run.workers.links[event.host] = event.link
        case Disconnected():
            run.workers.connection_lost(PeerId(event.worker, event.incarnation), now)
        case Suspected():
            run.workers.suspect(PeerId(event.worker, event.incarnation))
        case CutOff():
            reason = f"it cannot connect to shard {event.shard}"
            run.evict(PeerId(event.worker, event.incarnation), reason, now)
        case Leave():
            run.evict(
                PeerId(event.worker, event.incarnation), "graceful shutdown", now, cause="left"
            )
        case PlacementChanged():
            run.is_moving = event.is_moving
        case StopRun():
            run.stop(event.reason, now)
        case Stalled():
            run.statistics.count_stall(event.seconds)
        case SetSafeguard():
            record_safeguard(run, event, now)
        case RequestCheckpoint():
            run.revision += 1
            return CheckpointRequested(run.checkpoints.request())
        case CheckpointDone():
            run.revision += 1
            run.checkpoints.record(event.number, event.directory, event.error)
            run.journal.record_checkpoint(event.directory, event.error, now)
        case _:
            raise wrong_kind(run, event)
    return None


def wrong_kind(run: BaseRun, request: Event | Query) -> Rejected:
    """Return the error for a request that only another kind of run can serve."""
    if isinstance(request, Report):
        return Rejected(f"run {run.spec.name} needs another kind of worker than {request.worker}")
    return Rejected(
        f"{type(request).__name__} does not apply to run {run.spec.name}, whose task is "
        f"{run.spec.task!r}"
    )


def add_worker(run: BaseRun, peer: PeerId, report: Report, now: float) -> Worker:
    """Add a worker to the run, evicting any other active incarnation of its name.

    Incarnations have no order, so the evicted one is not banned. If this report is a delayed one of a
    dead process, the live worker rejoins and evicts that process in turn. Two live processes cannot
    go on doing so, because only one of them can be a member of the cluster.

    Raises:
        Evicted: This incarnation was evicted.
    """
    run.workers.raise_if_evicted(peer)
    if (other := run.workers.by_name.get(peer.name)) is not None:
        run.evict(other, f"replaced by the incarnation {peer}", now)
    run.revision += 1
    if report.kind:
        run.kinds.add(report.kind)
    worker = Worker(
        peer, report.device, report.kind, now, now, run.seconds(now), step=0, host=report.host
    )
    run.workers.add(worker)
    if not run.workers.are_mixed:
        run.workers.devices.add(f"{report.host} {report.kind}")
    return worker


def evict_failed(run: BaseRun, peer: PeerId, fatal: FatalError, now: float) -> None:
    """Evict a worker after a fatal error, and fail the run if no worker can work on it."""
    run.evict(peer, fatal.reason, now, ban=True)
    if (error := run.workers.record_fatal_error(peer, fatal)) is not None:
        run.fail(error, now)


def fail_without_workers(run: BaseRun, tick: Tick, now: float) -> None:
    """Fail a run that has had no worker for too long.

    The time for which the leader withholds workers from the run does not count.
    """
    if tick.starved:
        run.workers.empty_since = now
    error = run.workers.no_workers_error(now)
    if error is not None:
        run.fail(error, now)


def require_started(run: BaseRun) -> None:
    """Raise `NotReady` if the run has no progress to save yet."""
    if run.phase is Phase.INITIALIZE:
        raise NotReady(f"run {run.spec.name} has not started training")
